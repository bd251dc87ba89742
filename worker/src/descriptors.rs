//! Passes open file descriptors over a Unix socket.

#![allow(unsafe_code, reason = "`nix` returns received descriptors as numbers")]

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, FromRawFd, RawFd};

use nix::errno::Errno;
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};

/// Linux's limit on descriptors per message. With a smaller buffer, some could be opened and never
/// closed.
const MAX_DESCRIPTORS: usize = 253;

/// Sends one byte with these file descriptors attached.
pub(crate) fn send(socket: &impl AsRawFd, files: &[RawFd]) -> io::Result<()> {
    let control_messages =
        Vec::from_iter((!files.is_empty()).then_some(ControlMessage::ScmRights(files)));
    let byte = [IoSlice::new(b"\0")];
    let flags = MsgFlags::MSG_NOSIGNAL;
    loop {
        match sendmsg::<()>(socket.as_raw_fd(), &byte, &control_messages, flags, None) {
            Err(Errno::EINTR) => {}
            result => return Ok(result.map(drop)?),
        }
    }
}

/// Reads into `buffer`. Returns the number of bytes read, and any attached files.
pub(crate) fn receive(socket: &impl AsRawFd, buffer: &mut [u8]) -> io::Result<(usize, Vec<File>)> {
    loop {
        let mut control_buffer = nix::cmsg_space!([RawFd; MAX_DESCRIPTORS]);
        let mut buffers = [IoSliceMut::new(buffer)];
        let flags = MsgFlags::MSG_CMSG_CLOEXEC;
        let message =
            recvmsg::<()>(socket.as_raw_fd(), &mut buffers, Some(&mut control_buffer[..]), flags);
        let message = match message {
            Err(Errno::EINTR) => continue,
            message => message?,
        };

        let mut files = Vec::new();
        for control in message.cmsgs()? {
            if let ControlMessageOwned::ScmRights(descriptors) = control {
                // SAFETY: the kernel has just opened them for this call, so nothing else owns them.
                files.extend(descriptors.into_iter().map(|it| unsafe { File::from_raw_fd(it) }));
            }
        }
        return Ok((message.bytes, files));
    }
}
