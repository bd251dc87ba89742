//! Finds the functions of return addresses.

use api::diagnosis::stacks::{FUNCTION_BYTES_MAX, StackFrame};

/// The functions at a return address, the innermost first. There are several if the compiler has
/// inlined calls.
pub(crate) fn of(address: usize) -> Vec<StackFrame> {
    let mut frames = Vec::new();
    // A return address is behind the call, and that may be another function already.
    let inside = address.saturating_sub(1) as *mut std::ffi::c_void;
    backtrace::resolve(inside, |symbol| {
        let name = symbol.name().map(|name| clip(&format!("{name:#}")));
        frames.push(StackFrame {
            function: name.unwrap_or_else(|| format!("{address:#x}")),
            file: symbol.filename().map(|path| short(&path.to_string_lossy()).to_owned()),
            line: symbol.lineno(),
        });
    });
    if frames.is_empty() {
        frames.push(StackFrame { function: format!("{address:#x}"), ..StackFrame::default() });
    }
    frames
}

/// The path without the folders above the crate.
fn short(path: &str) -> &str {
    let from = path.rfind("/src/").or_else(|| path.rfind('/')).unwrap_or(0);
    path[..from].rfind('/').filter(|_| path.starts_with('/')).map_or(path, |at| &path[at + 1..])
}

/// Cuts a long name. Long names have long generic arguments at their end.
fn clip(name: &str) -> String {
    if name.len() <= FUNCTION_BYTES_MAX {
        return name.to_owned();
    }
    let end = (0..=FUNCTION_BYTES_MAX - 3).rev().find(|end| name.is_char_boundary(*end));
    format!("{}…", &name[..end.unwrap_or(0)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_and_names_are_short() {
        assert_eq!(short("/home/a/cohort/trainer/src/train.rs"), "trainer/src/train.rs");
        assert_eq!(short("/x/rayon-core-1.13.0/src/job.rs"), "rayon-core-1.13.0/src/job.rs");
        assert_eq!(short("/home/a/cohort/cli/main.rs"), "cli/main.rs");
        assert_eq!(short("trainer/src/train.rs"), "trainer/src/train.rs");
        assert_eq!(short("main.c"), "main.c");
        assert_eq!(clip(&"é".repeat(300)).len(), FUNCTION_BYTES_MAX - 4 + 3);
        assert_eq!(clip("a::b"), "a::b");
    }
}
