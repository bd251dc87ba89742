//! Small reads at a coordinator that does not lead: all that wait go to the leader as one read.
//!
//! A read never joins a call that is already on its way. So the leader looks it up after it has begun, and it is as fresh
//! as one that goes alone.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use api::lock;
use coordinator_core::kinds::feature_group::{READ_IDS_MAX, Request};
use serde_json::value::RawValue;
use tokio::sync::oneshot;
use tonic::{Code, Status};

use crate::rpc::forward::Forwarder;

/// A read of more ids gains nothing from sharing a call.
const SMALL_IDS: usize = 32;

/// A group, and the features that are read. A group that is still loading delays no other.
type Wanted = (String, Vec<String>);
type Answer = Result<Vec<u8>, Status>;

/// The next call.
#[derive(Default)]
struct Call {
    ids: Vec<String>,
    /// Each with the number of its ids.
    replies: Vec<(usize, oneshot::Sender<Answer>)>,
}

pub(super) struct Reads {
    pub(super) forwarder: Forwarder,
    /// Each entry has a task that sends its calls.
    next: Mutex<HashMap<Wanted, Call>>,
}

impl Reads {
    pub(super) fn new(forwarder: Forwarder) -> Self {
        Self { forwarder, next: Mutex::default() }
    }

    /// Adds a request to the next call. Without a receiver, or if that gets nothing, it must go alone.
    pub(super) fn join(
        self: &Arc<Self>,
        group: &str,
        request: &Request,
    ) -> Option<oneshot::Receiver<Answer>> {
        let Request::Read { ids, features } = request else { return None };
        if !(1..=SMALL_IDS).contains(&ids.len()) || self.forwarder.leaderships.borrow().is_some() {
            return None;
        }
        let mut next = lock(&self.next);
        let call = next.entry((group.to_owned(), features.clone())).or_insert_with_key(|wanted| {
            tokio::spawn(Arc::clone(self).send(wanted.clone()));
            Call::default()
        });
        if call.ids.len() + ids.len() > READ_IDS_MAX {
            return None;
        }
        let (reply, answer) = oneshot::channel();
        call.ids.extend_from_slice(ids);
        call.replies.push((ids.len(), reply));
        Some(answer)
    }

    /// Sends one call after another, until no read waits.
    async fn send(self: Arc<Self>, wanted: Wanted) {
        while let Some(Call { ids, replies }) = self.take(&wanted) {
            let request = Request::Read { ids, features: wanted.1.clone() };
            match super::ask(&self.forwarder, &wanted.0, request).await {
                Ok(json) => share(&json, replies),
                // One wrong id must not fail the others.
                Err(status) if status.code() == Code::InvalidArgument => {}
                Err(status) => {
                    replies
                        .into_iter()
                        .for_each(|(_, reply)| drop(reply.send(Err(status.clone()))));
                }
            }
        }
    }

    fn take(&self, wanted: &Wanted) -> Option<Call> {
        let mut next = lock(&self.next);
        let call = next.get_mut(wanted).map(std::mem::take).filter(|call| !call.ids.is_empty());
        if call.is_none() {
            next.remove(wanted);
        }
        call
    }
}

/// Gives each read its part of a list of records.
fn share(json: &[u8], replies: Vec<(usize, oneshot::Sender<Answer>)>) {
    let Ok(records) = serde_json::from_slice::<Vec<&RawValue>>(json) else { return };
    let mut rest = records.as_slice();
    for (count, reply) in replies {
        let Some(own) = rest.split_off(..count) else { return };
        let Ok(json) = serde_json::to_vec(own) else { return };
        // Its caller may have left.
        let _ = reply.send(Ok(json));
    }
}
