//! Arranges a channel's files into folders for its mount. The names of files stay in the compact
//! listing, so the tree takes only 8 bytes per file.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use fuser::INodeNo;
use store::ChannelListing;

/// A file or folder.
#[derive(Clone, Copy)]
pub(super) enum Node {
    /// A position in the tree's folders, which start with the root.
    Folder(u32),
    /// A position in the channel's listing.
    File(u32),
}

impl Node {
    /// Folders have the odd inode numbers, because the root must have the number 1.
    pub(super) fn inode(self) -> INodeNo {
        match self {
            Self::Folder(position) => INodeNo(2 * u64::from(position) + 1),
            Self::File(position) => INodeNo(2 * u64::from(position) + 2),
        }
    }

    pub(super) fn file(self) -> Option<usize> {
        match self {
            Self::Folder(_) => None,
            Self::File(position) => Some(position as usize),
        }
    }
}

impl From<INodeNo> for Node {
    fn from(inode: INodeNo) -> Self {
        let position = ((inode.0 - 1) / 2) as u32;
        if inode.0 % 2 == 1 { Self::Folder(position) } else { Self::File(position) }
    }
}

pub(super) struct Folder {
    name: OsString,
    pub(super) parent: Node,
    /// Sorted by name.
    pub(super) children: Vec<Node>,
}

pub(super) struct FileTree {
    listing: ChannelListing,
    folders: Vec<Folder>,
}

impl FileTree {
    pub(super) fn new(listing: ChannelListing) -> Self {
        let mut explicit_folders = Vec::from_iter(listing.explicit_folders());
        explicit_folders.sort();
        let mut explicit_folders = explicit_folders.into_iter().peekable();

        let root = Folder { name: OsString::new(), parent: Node::Folder(0), children: Vec::new() };
        let mut tree = Self { listing: listing.clone(), folders: vec![root] };
        for file in 0..listing.file_count() {
            let path = listing.file_path(file);
            while let Some(folder) = explicit_folders.next_if(|folder| *folder < path.as_path()) {
                tree.add_folder(folder);
            }

            let parent = tree.add_folder(path.parent().unwrap_or(Path::new("")));
            tree.folders[parent].children.push(Node::File(file as u32));
        }

        for folder in explicit_folders {
            tree.add_folder(folder);
        }
        tree
    }

    /// Adds a folder and its parents unless they exist, and returns its position.
    fn add_folder(&mut self, path: &Path) -> usize {
        let mut current = 0;
        for name in path {
            // Paths are added in order, so an existing child with this name is the last one.
            current = match self.folders[current].children.last().copied() {
                Some(Node::Folder(child)) if self.folders[child as usize].name == name => {
                    child as usize
                }
                _ => {
                    let child = self.folders.len();
                    let parent = Node::Folder(current as u32);
                    self.folders[current].children.push(Node::Folder(child as u32));
                    self.folders.push(Folder {
                        name: name.to_owned(),
                        parent,
                        children: Vec::new(),
                    });
                    child
                }
            };
        }
        current
    }

    pub(super) fn folder(&self, node: Node) -> Option<&Folder> {
        match node {
            Node::Folder(position) => self.folders.get(position as usize),
            Node::File(_) => None,
        }
    }

    pub(super) fn name(&self, node: Node) -> OsString {
        match node {
            Node::Folder(position) => self.folders[position as usize].name.clone(),
            Node::File(position) => {
                self.listing.file_path(position as usize).file_name().unwrap_or_default().to_owned()
            }
        }
    }

    pub(super) fn find_child(&self, parent: Node, name: &OsStr) -> Option<Node> {
        let children = &self.folder(parent)?.children;
        let position = children.binary_search_by(|child| self.name(*child).as_os_str().cmp(name));
        Some(children[position.ok()?])
    }
}
