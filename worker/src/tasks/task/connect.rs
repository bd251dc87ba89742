//! Starts to read the reports of a process and to pass on its orders.

use std::io;

use tokio::io::AsyncWriteExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio_util::task::AbortOnDropHandle;

use super::orders::{ProgramOrders, write_orders};
use super::reports::Reader;
use super::screen::Screen;
use super::{Reports, Task, socket};
use crate::tasks::process::Group;
use crate::tasks::program::Control;

/// What reads reports, what writes orders, and what accepts the connections of a user's program.
type Connected = (Reports, JoinHandle<()>, Option<AbortOnDropHandle<()>>);

impl Task {
    /// `control`: the socket of our own processes. `listener`: that of a user's program.
    pub(super) fn connect(
        &mut self,
        reader: Reader,
        control: Option<std::os::unix::net::UnixStream>,
        listener: Option<UnixListener>,
        group: &Group,
    ) -> io::Result<Connected> {
        let (_, nothing) = mpsc::channel(1);
        let orders = std::mem::replace(&mut self.orders, nothing);
        if let (Control::Socket { first, .. }, Some(control)) = (&self.program.control, control) {
            let (read, mut write) = UnixStream::from_std(control)?.into_split();
            let (input, first) = (self.program.input.clone(), (**first).clone());
            let writer = tokio::spawn(async move {
                // If the process has ended, so does its task.
                let _ = write.write_all(&input).await;
                write_orders(write, first, orders).await;
            });
            return Ok((tokio::spawn(reader.run(read, None)), writer, None));
        }
        let program = ProgramOrders {
            task: self.id.clone(),
            folders: self.shared.folders.clone(),
            group: group.clone(),
            recorder: reader.recorder.clone(),
            link: self.link.clone(),
        };
        let (connects, connected) = mpsc::channel(1);
        let writer = tokio::spawn(program.run(orders, connected));
        let Some((link, listener)) = self.link.clone().zip(listener) else {
            return Ok((tokio::spawn(async { Ok(()) }), writer, None));
        };
        let (greets, greeted) = oneshot::channel();
        let accepting = tokio::spawn(socket::accept(listener, link.clone(), greets));
        let reports = tokio::spawn(async move {
            let Ok(stream) = greeted.await else { return Ok(()) };
            let (read, write) = stream.into_split();
            // First, so that a question is never asked before it can be passed on.
            drop(connects.try_send(write));
            link.begin();
            let ended = reader.run(read, Some(Screen::new(link.clone()))).await;
            link.end();
            ended
        });
        Ok((reports, writer, Some(AbortOnDropHandle::new(accepting))))
    }
}
