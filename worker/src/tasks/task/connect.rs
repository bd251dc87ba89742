//! Spawns the tasks that read a process's reports and forward orders (control messages) to it.

use std::io;

use tokio::io::AsyncWriteExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio_util::task::AbortOnDropHandle;

use super::orders::{OrderForwarder, write_orders};
use super::report_validator::ReportValidator;
use super::reports::ReportReader;
use super::{ReportReaderHandle, Task, socket};
use crate::tasks::process::ProcessGroup;
use crate::tasks::program::ControlChannel;

/// The report reader, the order writer, and the task that accepts a user program's connections.
type ControlTasks = (ReportReaderHandle, JoinHandle<()>, Option<AbortOnDropHandle<()>>);

impl Task {
    /// Spawns the control tasks. Built-in processes use the `control` socket; user programs connect
    /// to `listener`.
    pub(super) fn connect(
        &mut self,
        reader: ReportReader,
        control: Option<std::os::unix::net::UnixStream>,
        listener: Option<UnixListener>,
        group: &ProcessGroup,
    ) -> io::Result<ControlTasks> {
        let (_, closed_receiver) = mpsc::channel(1);
        let orders = std::mem::replace(&mut self.orders, closed_receiver);

        if let (ControlChannel::Socket { first_order, .. }, Some(control)) =
            (&self.program.control, control)
        {
            let (read_half, mut write_half) = UnixStream::from_std(control)?.into_split();
            let input = self.program.input.clone();
            let first_order = (**first_order).clone();
            let writer = tokio::spawn(async move {
                // A failed write means that the process has exited, which finishes the task anyway.
                let _ = write_half.write_all(&input).await;
                write_orders(write_half, first_order, orders).await;
            });
            return Ok((tokio::spawn(reader.run(read_half, None)), writer, None));
        }

        let order_forwarder = OrderForwarder {
            task: self.id.clone(),
            folders: self.context.folders.clone(),
            group: group.clone(),
            recorder: reader.recorder.clone(),
            link: self.link.clone(),
        };
        let (writer_sender, writer_receiver) = mpsc::channel(1);
        let writer = tokio::spawn(order_forwarder.run(orders, writer_receiver));
        let Some((link, listener)) = self.link.clone().zip(listener) else {
            return Ok((tokio::spawn(async { Ok(()) }), writer, None));
        };

        let (stream_sender, stream_receiver) = oneshot::channel();
        let accept_task =
            tokio::spawn(socket::accept_connections(listener, link.clone(), stream_sender));
        let reports = tokio::spawn(async move {
            let Ok(stream) = stream_receiver.await else { return Ok(()) };
            let (read_half, write_half) = stream.into_split();
            // Hand over the write half first, so that no request arrives before it can be
            // forwarded.
            drop(writer_sender.try_send(write_half));
            link.enter_rank_mode();
            let result = reader.run(read_half, Some(ReportValidator::new(link.clone()))).await;
            link.leave_rank_mode();
            result
        });
        Ok((reports, writer, Some(AbortOnDropHandle::new(accept_task))))
    }
}
