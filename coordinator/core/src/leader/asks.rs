//! What a task needs of its host, beside a slot.

use std::collections::BTreeSet;

use api::ids::Name;
use api::queue::Hosts;
use api::units::ByteSize;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Asks {
    pub(super) cpus: Option<f64>,
    pub(super) memory: Option<ByteSize>,
    pub(super) gpus: u32,
    pub(super) hosts: Hosts,
    /// It is a replica or an app that asks for none of these resources, so it uses an endpoint slot where there are such.
    pub(super) is_small: bool,
    /// Absent: the question is only about resources.
    pub(super) project: Option<String>,
    /// The least level of a worker that can read it.
    pub(super) level: u32,
    /// The workers on which its setup has failed.
    pub(super) excluded: BTreeSet<Name>,
}
