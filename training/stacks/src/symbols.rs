//! Resolves return addresses to function names and source locations.

use api::diagnosis::stacks::{MAX_FUNCTION_NAME_BYTES, StackFrame};

/// Returns the frames at a return address, innermost first. Inlined calls yield several frames.
pub(crate) fn resolve_frames(address: usize) -> Vec<StackFrame> {
    let mut frames = Vec::new();
    // A return address points just past the call, which may already be in the next function.
    let call_site = address.saturating_sub(1) as *mut std::ffi::c_void;
    backtrace::resolve(call_site, |symbol| {
        let name = symbol.name().map(|name| truncate_name(&format!("{name:#}")));
        frames.push(StackFrame {
            function: name.unwrap_or_else(|| format!("{address:#x}")),
            file: symbol.filename().map(|path| shorten_path(&path.to_string_lossy()).to_owned()),
            line: symbol.lineno(),
        });
    });

    if frames.is_empty() {
        frames.push(StackFrame { function: format!("{address:#x}"), ..StackFrame::default() });
    }
    frames
}

/// Strips the directories above the crate.
fn shorten_path(path: &str) -> &str {
    let crate_end = path.rfind("/src/").or_else(|| path.rfind('/')).unwrap_or(0);
    path[..crate_end]
        .rfind('/')
        .filter(|_| path.starts_with('/'))
        .map_or(path, |index| &path[index + 1..])
}

/// Truncates a long name. The end of such a name is usually generic arguments.
fn truncate_name(name: &str) -> String {
    if name.len() <= MAX_FUNCTION_NAME_BYTES {
        return name.to_owned();
    }
    let end = (0..=MAX_FUNCTION_NAME_BYTES - 3).rev().find(|end| name.is_char_boundary(*end));
    format!("{}…", &name[..end.unwrap_or(0)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_and_names_are_shortened() {
        assert_eq!(shorten_path("/home/a/cohort/trainer/src/train.rs"), "trainer/src/train.rs");
        assert_eq!(shorten_path("/x/rayon-core-1.13.0/src/job.rs"), "rayon-core-1.13.0/src/job.rs");
        assert_eq!(shorten_path("/home/a/cohort/cli/main.rs"), "cli/main.rs");
        assert_eq!(shorten_path("trainer/src/train.rs"), "trainer/src/train.rs");
        assert_eq!(shorten_path("main.c"), "main.c");
        assert_eq!(truncate_name(&"é".repeat(300)).len(), MAX_FUNCTION_NAME_BYTES - 4 + 3);
        assert_eq!(truncate_name("a::b"), "a::b");
    }
}
