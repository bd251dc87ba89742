//! What a rank called. Every frame carries it, so that two ranks can compare their calls.
//!
//! A call takes 16 bytes on the wire. The calls of two ranks must be equal; if they differ, the
//! error of each rank names both.

use std::fmt;

use api_job::Rank;

use crate::buffer::ElementType;

/// Bytes of an encoded call.
pub(crate) const CALL_BYTES: usize = 16;
/// Bytes of an encoded call with its number.
pub(crate) const SITE_BYTES: usize = CALL_BYTES + 8;

/// How values of several ranks are combined into one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum ReduceOp {
    /// The sum, in the fixed order of the tree; integers wrap.
    Sum = 1,
    /// The largest; NaN if any is NaN.
    Max = 2,
    /// The smallest; NaN if any is NaN.
    Min = 3,
    /// The sum divided by the world size; for floats only.
    Avg = 4,
}

impl ReduceOp {
    /// Every reduction, in the order of their numbers on the wire.
    pub const ALL: [Self; 4] = [Self::Sum, Self::Max, Self::Min, Self::Avg];

    /// Its name in the text of a call.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Sum => "sum",
            Self::Max => "max",
            Self::Min => "min",
            Self::Avg => "average",
        }
    }
}

/// A method of the communicator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Operation {
    /// Not a call: the process leaves the group.
    Leave = 0,
    /// [`crate::Communicator::all_reduce`]
    AllReduce = 1,
    /// [`crate::Communicator::reduce_scatter`]
    ReduceScatter = 2,
    /// [`crate::Communicator::all_gather`]
    AllGather = 3,
    /// [`crate::Communicator::broadcast`]
    Broadcast = 4,
    /// [`crate::Communicator::send`]
    Send = 5,
    /// [`crate::Communicator::recv`]
    Recv = 6,
    /// [`crate::Communicator::barrier`]
    Barrier = 7,
    /// [`crate::Communicator::gather_bytes`]
    GatherBytes = 8,
    /// [`crate::Communicator::reduce_lanes`]
    ReduceLanes = 9,
    /// [`crate::Communicator::all_to_all`]
    AllToAll = 10,
    /// Not a call: the ranks agree on how they share memory.
    Join = 11,
    /// [`crate::nccl::NcclGroup::send_receive`]. It is only in flight logs, never on the wire.
    SendReceive = 12,
}

impl Operation {
    const ALL: [Self; 12] = [
        Self::Leave,
        Self::AllReduce,
        Self::ReduceScatter,
        Self::AllGather,
        Self::Broadcast,
        Self::Send,
        Self::Recv,
        Self::Barrier,
        Self::GatherBytes,
        Self::ReduceLanes,
        Self::AllToAll,
        Self::Join,
    ];

    /// Its name, as in the trait.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Leave => "leave",
            Self::AllReduce => "all_reduce",
            Self::ReduceScatter => "reduce_scatter",
            Self::AllGather => "all_gather",
            Self::Broadcast => "broadcast",
            Self::Send => "send",
            Self::Recv => "recv",
            Self::Barrier => "barrier",
            Self::GatherBytes => "gather_bytes",
            Self::ReduceLanes => "reduce_lanes",
            Self::AllToAll => "all_to_all",
            Self::Join => "join",
            Self::SendReceive => "send_receive",
        }
    }

    /// Whether it is between two ranks.
    pub fn is_point_to_point(self) -> bool {
        matches!(self, Self::Send | Self::Recv)
    }
}

/// A call with everything that must be the same on all ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Call {
    /// Which method.
    pub operation: Operation,
    /// The type of the elements, if there are any.
    pub element: Option<ElementType>,
    /// The reduction, if there is one.
    pub reduce: Option<ReduceOp>,
    /// The root, the peer or the number of lanes, depending on the method; otherwise 0.
    pub detail: u32,
    /// Elements of the whole buffer, not of a chunk.
    pub count: u64,
}

impl Call {
    /// A call without elements.
    pub(crate) fn plain(operation: Operation) -> Self {
        Self { operation, element: None, reduce: None, detail: 0, count: 0 }
    }

    /// A call over elements.
    pub(crate) fn over(operation: Operation, element: ElementType, count: usize) -> Self {
        Self { element: Some(element), count: count as u64, ..Self::plain(operation) }
    }

    /// The same with a reduction.
    pub(crate) fn reducing(self, op: ReduceOp) -> Self {
        Self { reduce: Some(op), ..self }
    }

    /// The same with a root, peer or number of lanes.
    pub(crate) fn with_detail(self, detail: u32) -> Self {
        Self { detail, ..self }
    }

    pub(crate) fn encode(&self) -> [u8; CALL_BYTES] {
        let mut bytes = [0; CALL_BYTES];
        bytes[0] = self.operation as u8;
        bytes[1] = self.element.map_or(0, |element| element as u8);
        bytes[2] = self.reduce.map_or(0, |reduce| reduce as u8);
        bytes[4..8].copy_from_slice(&self.detail.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.count.to_le_bytes());
        bytes
    }

    pub(crate) fn decode(bytes: &[u8; CALL_BYTES]) -> Option<Self> {
        let [operation, element, reduce, _, rest @ ..] = *bytes;
        let [d0, d1, d2, d3, count @ ..] = rest;
        Some(Self {
            operation: Operation::ALL.into_iter().find(|known| *known as u8 == operation)?,
            element: match element {
                0 => None,
                code => Some(ElementType::from_code(code)?),
            },
            reduce: match reduce {
                0 => None,
                code => Some(ReduceOp::ALL.into_iter().find(|op| *op as u8 == code)?),
            },
            detail: u32::from_le_bytes([d0, d1, d2, d3]),
            count: u64::from_le_bytes(count),
        })
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.operation.name();
        let separator = match self.operation {
            Operation::Leave | Operation::Join => return f.write_str(name),
            Operation::Barrier | Operation::GatherBytes => return write!(f, "{name}()"),
            Operation::Broadcast | Operation::Recv => " from ",
            Operation::Send => " to ",
            Operation::ReduceLanes => " over ",
            _ => "",
        };
        write!(f, "{name}({}", self.count)?;
        if let Some(element) = self.element {
            write!(f, " {element}")?;
        }
        if let Some(reduce) = self.reduce {
            write!(f, ", {}", reduce.name())?;
        }
        f.write_str(separator)?;
        match self.operation {
            Operation::ReduceLanes => write!(f, "{} lanes)", self.detail),
            _ if separator.is_empty() => f.write_str(")"),
            _ => write!(f, "{})", Rank(self.detail)),
        }
    }
}

/// A call and its number. The collectives of a group are counted, and the messages from one rank to
/// another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CallSite {
    /// What was called.
    pub call: Call,
    /// Its number, from 0.
    pub number: u64,
}

impl CallSite {
    pub(crate) fn encode(&self) -> [u8; SITE_BYTES] {
        let mut bytes = [0; SITE_BYTES];
        bytes[..CALL_BYTES].copy_from_slice(&self.call.encode());
        bytes[CALL_BYTES..].copy_from_slice(&self.number.to_le_bytes());
        bytes
    }

    /// From its first bytes; none if they are too few or name no known call.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (call, rest) = bytes.split_first_chunk()?;
        let number = u64::from_le_bytes(*rest.first_chunk()?);
        Some(Self { call: Call::decode(call)?, number })
    }
}

impl fmt::Display for CallSite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} #{}", self.call, self.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_has_a_text_and_is_the_same_after_decoding() {
        let cases = [
            (
                Call::over(Operation::AllReduce, ElementType::F32, 10).reducing(ReduceOp::Sum),
                "all_reduce(10 f32, sum)",
            ),
            (
                Call::over(Operation::Broadcast, ElementType::U8, 3).with_detail(2),
                "broadcast(3 u8 from r2)",
            ),
            (Call::over(Operation::Send, ElementType::F64, 1).with_detail(1), "send(1 f64 to r1)"),
            (
                Call::over(Operation::ReduceLanes, ElementType::F32, 7)
                    .reducing(ReduceOp::Sum)
                    .with_detail(8),
                "reduce_lanes(7 f32, sum over 8 lanes)",
            ),
            (Call::plain(Operation::Barrier), "barrier()"),
            (Call::over(Operation::AllGather, ElementType::I64, 5), "all_gather(5 i64)"),
        ];
        for (call, shown) in cases {
            assert_eq!(call.to_string(), shown);
            let site = CallSite { call, number: 7 };
            assert_eq!(CallSite::decode(&site.encode()), Some(site));
            assert_eq!(CallSite::decode(&site.encode()[..23]), None);
        }
        for (index, code) in [(0, 12), (1, 8), (2, 5)] {
            let mut bytes = cases[0].0.encode();
            bytes[index] = code;
            assert_eq!(Call::decode(&bytes), None);
        }
    }
}
