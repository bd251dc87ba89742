//! Explains why this host cannot run a binary. Without this check, a missing loader is reported as
//! a missing program, and a binary for another system is run as a shell script.
//!
//! The kernel and the loader make the decisions, so that no binary is rejected that could start.

use std::collections::BTreeMap;
use std::env::consts::ARCH;
use std::ffi::OsString;
use std::fs::Permissions;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use super::header::{BinaryTarget, parse_header, read_header};

/// Fails with a one-line reason if `program` is the path of a binary that cannot start here.
/// `environment` has the program's variables. Outside a container, it also inherits ours.
pub(crate) fn check_runnable(
    program: &str,
    environment: &BTreeMap<String, OsString>,
    is_in_container: bool,
) -> io::Result<()> {
    // A program on the search path belongs to this host.
    if !program.contains('/') {
        return Ok(());
    }
    let Ok(path) = Path::new(program).canonicalize() else { return Ok(()) };
    let Some(header) = read_header(&path) else { return Ok(()) };

    let loader = match parse_header(&header) {
        Some(BinaryTarget::OtherSystem(system)) => return check_emulated(&header, system),
        Some(BinaryTarget::Linux { architecture, .. }) if !is_native(architecture) => {
            return check_emulated(&header, architecture);
        }
        Some(BinaryTarget::Linux { loader: Some(loader), .. }) => loader,
        _ => return Ok(()),
    };

    let place = if is_in_container { "the image" } else { "this host" };
    if !Path::new(&loader).exists() {
        let message = format!(
            "it needs the loader {}, which {place} lacks; build it there, or link it statically",
            loader.escape_debug()
        );
        return Err(io::Error::new(ErrorKind::NotFound, message));
    }

    // The loaders of glibc and musl can resolve the libraries without running the program.
    if !loader.contains("/ld-linux") && !loader.contains("/ld-musl") {
        return Ok(());
    }
    let mut list_libraries = Command::new(&loader);
    if is_in_container {
        list_libraries.env_clear();
    }
    list_libraries.arg("--list").arg(path).envs(environment);
    let Ok(output) = list_libraries.output() else { return Ok(()) };

    let errors = String::from_utf8_lossy(&output.stderr);
    let reason = errors.lines().find_map(|line| explain_loader_error(line, place));
    reason.map_or(Ok(()), |reason| Err(io::Error::new(ErrorKind::NotFound, reason)))
}

fn is_native(architecture: &str) -> bool {
    architecture == ARCH || matches!((architecture, ARCH), ("x86", "x86_64") | ("arm", "aarch64"))
}

/// Fails unless the kernel has an emulator for the binary, such as QEMU.
fn check_emulated(header: &[u8], target: &str) -> io::Result<()> {
    match execute_header(header) {
        Err(error) if error.raw_os_error() == Some(libc::ENOEXEC) => {
            Err(io::Error::other(format!(
                "it was built for {target}, but this host runs Linux on {ARCH}; build it for {ARCH}-unknown-linux-gnu"
            )))
        }
        _ => Ok(()),
    }
}

/// Asks the kernel to execute a file that has the binary's format, but none of its code. The list
/// of emulators cannot be used instead, because containers do not show it.
fn execute_header(header: &[u8]) -> io::Result<()> {
    let mut file = tempfile::NamedTempFile::new()?;
    file.write_all(header.get(..64).unwrap_or(header))?;
    file.as_file().set_permissions(Permissions::from_mode(0o700))?;

    let path = file.into_temp_path();
    Command::new(path.as_os_str()).output().map(drop)
}

/// Returns `None` for a line that does not prevent the start, such as a warning.
fn explain_loader_error(line: &str, place: &str) -> Option<String> {
    if let Some(version) = text_between(line, ": version `", "' not found") {
        let version = version.replace("GLIBC_", "glibc ");
        return Some(format!(
            "it needs {version}, but {place} has an older version; build it there, or link it statically"
        ));
    }

    let library = text_between(line, "error while loading shared libraries: ", ": cannot open")
        .or_else(|| text_between(line, "Error loading shared library ", ": No such file"))?;
    Some(format!(
        "it needs the library {library}, which {place} lacks; install it, or set LD_LIBRARY_PATH with --env"
    ))
}

fn text_between<'a>(line: &'a str, start: &str, end: &str) -> Option<&'a str> {
    let (_, rest) = line.split_once(start)?;
    rest.split_once(end).map(|(text, _)| text)
}
