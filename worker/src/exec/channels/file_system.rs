//! A read-only FUSE file system with the files of a streamed channel, as in SageMaker's FastFile
//! mode. Names and sizes come from the channel's listing, so only reads reach the store.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::{Arc, Mutex, Once};
use std::time::{Duration, SystemTime};

use api::lock;
use bytes::Bytes;
use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, LockOwner,
    OpenFlags, ReplyAttr, ReplyData, ReplyDirectory, ReplyEntry, ReplyOpen, Request, Session,
    SessionACL,
};
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use nix::mount::{MsFlags, mount};
use nix::unistd::{getgid, getuid};
use serde::{Deserialize, Serialize};
use store::ChannelReader;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use super::file_tree::{FileTree, Node};
use super::read_ahead::{BLOCK_BYTES, BlockIndex, ReadAhead};
use crate::exec::namespace;

const FUSE_DEVICE: &str = "/dev/fuse";
/// How long the kernel may cache names and attributes, which never change.
const CACHE_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// The read size that `stat` recommends to programs.
const PREFERRED_READ_BYTES: u32 = 128 << 10;

/// A block that is being fetched. It resolves to the content or an error message.
type BlockFetch = Shared<BoxFuture<'static, Result<Bytes, String>>>;

/// The Unix user and group that appear to own the files.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct FileOwner {
    pub(super) user: u32,
    pub(super) group: u32,
}

/// Mounts a file system that only this process and its children can see, and returns its device. Any
/// access blocks until [`serve_mount`] runs. The mount disappears with its last user.
///
/// `folder` is created, and must be inside `mounts_folder`.
pub(crate) fn create_fuse_mount(mounts_folder: &Path, folder: &Path) -> io::Result<File> {
    let open_device = || {
        let device = File::options().read(true).write(true).open(FUSE_DEVICE);
        device.map_err(|error| io::Error::other(format!("{FUSE_DEVICE}: {error}")))
    };
    // Check the device first, because a process cannot leave a namespace.
    open_device()?;
    namespace::ensure_entered()
        .map_err(|error| io::Error::other(format!("cannot create a mount namespace: {error}")))?;

    // The kernel accepts only a device that was opened in the mount's own user namespace.
    let device = open_device()?;
    create_mount_point(mounts_folder, folder)?;

    let options = format!(
        "fd={},rootmode=40755,user_id={},group_id={},allow_other,default_permissions",
        device.as_raw_fd(),
        getuid(),
        getgid()
    );
    let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("cohort"), folder, Some("fuse"), flags, Some(options.as_str()))?;
    Ok(device)
}

/// Creates `folder` in a private tmpfs, which disappears with the mount namespace. A folder on disk
/// could not be deleted safely, because that would detach the mounts of other jobs from it.
fn create_mount_point(mounts_folder: &Path, folder: &Path) -> io::Result<()> {
    static MOUNT_TMPFS: Once = Once::new();
    MOUNT_TMPFS.call_once(|| {
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        // A failure only leaves empty folders on the disk.
        let _ = mount(Some("tmpfs"), mounts_folder, Some("tmpfs"), flags, Some("mode=755,size=1m"));
    });
    fs::create_dir_all(folder)
}

/// Responds to the kernel's requests until the file system is unmounted.
pub(super) fn serve_mount(
    device: File,
    owner: FileOwner,
    channel_name: &str,
    reader: Arc<ChannelReader>,
    runtime: Handle,
) -> io::Result<()> {
    let listing = reader.listing();
    let file_system = ChannelFileSystem {
        channel_name: channel_name.into(),
        tree: FileTree::new(listing.clone()),
        index: BlockIndex::new(listing.file_sizes()),
        read_ahead: Arc::new(Mutex::new(ReadAhead::new())),
        owner,
        mounted_at: SystemTime::now(),
        reader,
        runtime,
    };

    let config = fuser::Config::default();
    Session::from_fd(file_system, device.into(), SessionACL::All, config)?.run()
}

struct ChannelFileSystem {
    channel_name: Arc<str>,
    tree: FileTree,
    index: BlockIndex,
    read_ahead: Arc<Mutex<ReadAhead<BlockFetch>>>,
    owner: FileOwner,
    /// The modification time of all files. With a constant time, a cache that a library keys by it
    /// would survive a change of the data.
    mounted_at: SystemTime,
    reader: Arc<ChannelReader>,
    runtime: Handle,
}

/// The part of a read that lies in one block.
struct BlockSlice {
    block: u64,
    fetch: BlockFetch,
    /// The bytes within the block.
    range: Range<usize>,
}

impl ChannelFileSystem {
    fn file_size(&self, file: usize) -> u64 {
        self.reader.listing().file_size(file)
    }

    fn attributes(&self, node: Node) -> FileAttr {
        let file = node.file();
        let size = file.map_or(0, |file| self.file_size(file));
        FileAttr {
            ino: node.inode(),
            size,
            blocks: size.div_ceil(512),
            atime: self.mounted_at,
            mtime: self.mounted_at,
            ctime: self.mounted_at,
            crtime: self.mounted_at,
            kind: if file.is_some() { FileType::RegularFile } else { FileType::Directory },
            perm: if file.is_some() { 0o644 } else { 0o755 },
            nlink: 1,
            uid: self.owner.user,
            gid: self.owner.group,
            rdev: 0,
            flags: 0,
            blksize: PREFERRED_READ_BYTES,
        }
    }

    fn start_fetch(&self, block: u64) -> BlockFetch {
        let _runtime_guard = self.runtime.enter();
        let (file, range) = self.index.locate(block);
        let task = AbortOnDropHandle::new(self.reader.start_read(file, range));

        let fetch = async move {
            let result = task.await.map_err(|error| error.to_string())?;
            result.map_err(|error| error.to_string())
        };
        fetch.boxed().shared()
    }

    /// Starts fetching a byte range of a file.
    fn slices(&self, file: usize, mut range: Range<u64>) -> Vec<BlockSlice> {
        let mut read_ahead = lock(&self.read_ahead);
        let mut slices = Vec::new();
        while !range.is_empty() {
            let block = self.index.blocks_of(file).start + range.start / BLOCK_BYTES;
            let fetch = read_ahead.read(&self.index, block, |block| self.start_fetch(block));

            let start = range.start % BLOCK_BYTES;
            let length = (BLOCK_BYTES - start).min(range.end - range.start);
            slices.push(BlockSlice {
                block,
                fetch,
                range: start as usize..(start + length) as usize,
            });
            range.start += length;
        }
        slices
    }

    /// Replies once all slices have arrived, without blocking other requests.
    fn reply_later(&self, slices: Vec<BlockSlice>, reply: ReplyData) {
        let channel_name = Arc::clone(&self.channel_name);
        let read_ahead = Arc::clone(&self.read_ahead);

        self.runtime.spawn(async move {
            let mut content = Vec::new();
            for slice in slices {
                match slice.fetch.await {
                    Ok(block) => content.extend_from_slice(&block[slice.range]),
                    Err(error) => {
                        lock(&read_ahead).forget(slice.block);
                        // The program gets only an error number, so the log must name the cause.
                        eprintln!("channel {channel_name}: {error}");
                        return reply.error(Errno::EIO);
                    }
                }
            }
            reply.data(&content);
        });
    }
}

impl Filesystem for ChannelFileSystem {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match self.tree.find_child(parent.into(), name) {
            Some(child) => reply.entry(&CACHE_LIFETIME, &self.attributes(child), Generation(0)),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&CACHE_LIFETIME, &self.attributes(inode.into()));
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE);
    }

    fn read(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let Some(file) = Node::from(inode).file() else {
            return reply.error(Errno::EISDIR);
        };
        let end = offset.saturating_add(size.into()).min(self.file_size(file));
        let slices = self.slices(file, offset..end);

        // Most reads lie within a block that has arrived, and need neither a task nor a copy.
        if let [slice] = slices.as_slice()
            && let Some(Ok(block)) = slice.fetch.clone().now_or_never()
        {
            return reply.data(&block[slice.range.clone()]);
        }
        self.reply_later(slices, reply);
    }

    fn readdir(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let Some(folder) = self.tree.folder(inode.into()) else {
            return reply.error(Errno::ENOTDIR);
        };

        for entry in offset as usize..folder.children.len() + 2 {
            let (node, name) = match entry {
                0 => (Node::from(inode), OsStr::new(".").to_owned()),
                1 => (folder.parent, OsStr::new("..").to_owned()),
                _ => {
                    let child = folder.children[entry - 2];
                    (child, self.tree.name(child))
                }
            };

            let attributes = self.attributes(node);
            let is_full = reply.add(attributes.ino, entry as u64 + 1, attributes.kind, name);
            if is_full {
                break;
            }
        }
        reply.ok();
    }
}
