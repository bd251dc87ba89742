//! Describes a rank's call. Every frame carries this description, so that two ranks can compare
//! their calls.
//!
//! A call takes 16 bytes on the wire. The calls of two ranks must be equal. If they differ, each
//! rank reports an error that names both calls.

use std::fmt;

use api_job::Rank;

use crate::buffer::ElementType;

/// The size of an encoded `CallSignature`.
pub(crate) const CALL_BYTES: usize = 16;
/// The size of an encoded `NumberedCall`.
pub(crate) const NUMBERED_CALL_BYTES: usize = CALL_BYTES + 8;

/// How values of several ranks are combined into one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum ReduceOp {
    /// The sum, added in a fixed binary-tree order so that it is deterministic. Integers wrap.
    Sum = 1,
    /// The largest; NaN if any is NaN.
    Max = 2,
    /// The smallest; NaN if any is NaN.
    Min = 3,
    /// The sum divided by the world size; for floats only.
    Avg = 4,
}

impl ReduceOp {
    /// All reductions, ordered by wire code.
    pub const ALL: [Self; 4] = [Self::Sum, Self::Max, Self::Min, Self::Avg];

    /// Returns the name used when displaying a call.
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
    /// [`crate::nccl::NcclGroup::send_receive`]. Appears only in the log of recent operations,
    /// never on the wire.
    SendReceive = 12,
}

impl Operation {
    /// The operations that can appear on the wire, which excludes `SendReceive`.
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

    /// Returns the name of the corresponding communicator method.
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

    /// Returns whether the operation involves only two ranks.
    pub fn is_point_to_point(self) -> bool {
        matches!(self, Self::Send | Self::Recv)
    }
}

/// The parts of a call that must match on all ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CallSignature {
    /// The method that was called.
    pub operation: Operation,
    /// The type of the elements, if there are any.
    pub element: Option<ElementType>,
    /// The reduction, if there is one.
    pub reduce: Option<ReduceOp>,
    /// The root rank, the peer rank or the number of lanes (fixed slices of the global batch),
    /// depending on the method. Otherwise 0.
    pub detail: u32,
    /// The number of elements in the whole buffer, across all chunks.
    pub count: u64,
}

impl CallSignature {
    /// Describes a call that has no buffer.
    pub(crate) fn without_data(operation: Operation) -> Self {
        Self { operation, element: None, reduce: None, detail: 0, count: 0 }
    }

    /// Describes a call on `count` elements.
    pub(crate) fn with_elements(operation: Operation, element: ElementType, count: usize) -> Self {
        Self { element: Some(element), count: count as u64, ..Self::without_data(operation) }
    }

    pub(crate) fn with_reduction(self, op: ReduceOp) -> Self {
        Self { reduce: Some(op), ..self }
    }

    /// Sets the root, peer or lane count.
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
            operation: Operation::ALL
                .into_iter()
                .find(|candidate| *candidate as u8 == operation)?,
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

impl fmt::Display for CallSignature {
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

/// A call and its sequence number. Collectives are numbered per group, and messages per sender and
/// receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct NumberedCall {
    /// The operation and its parameters.
    pub call: CallSignature,
    /// The zero-based sequence number.
    pub number: u64,
}

impl NumberedCall {
    pub(crate) fn encode(&self) -> [u8; NUMBERED_CALL_BYTES] {
        let mut bytes = [0; NUMBERED_CALL_BYTES];
        bytes[..CALL_BYTES].copy_from_slice(&self.call.encode());
        bytes[CALL_BYTES..].copy_from_slice(&self.number.to_le_bytes());
        bytes
    }

    /// Decodes the start of `bytes`. Returns `None` if the input is too short or the call is
    /// unknown.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (call, rest) = bytes.split_first_chunk()?;
        let number = u64::from_le_bytes(*rest.first_chunk()?);
        Some(Self { call: CallSignature::decode(call)?, number })
    }
}

impl fmt::Display for NumberedCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} #{}", self.call, self.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_display_and_round_trip() {
        let cases = [
            (
                CallSignature::with_elements(Operation::AllReduce, ElementType::F32, 10)
                    .with_reduction(ReduceOp::Sum),
                "all_reduce(10 f32, sum)",
            ),
            (
                CallSignature::with_elements(Operation::Broadcast, ElementType::U8, 3)
                    .with_detail(2),
                "broadcast(3 u8 from r2)",
            ),
            (
                CallSignature::with_elements(Operation::Send, ElementType::F64, 1).with_detail(1),
                "send(1 f64 to r1)",
            ),
            (
                CallSignature::with_elements(Operation::ReduceLanes, ElementType::F32, 7)
                    .with_reduction(ReduceOp::Sum)
                    .with_detail(8),
                "reduce_lanes(7 f32, sum over 8 lanes)",
            ),
            (CallSignature::without_data(Operation::Barrier), "barrier()"),
            (
                CallSignature::with_elements(Operation::AllGather, ElementType::I64, 5),
                "all_gather(5 i64)",
            ),
        ];

        for (call, expected) in cases {
            assert_eq!(call.to_string(), expected);
            let numbered_call = NumberedCall { call, number: 7 };
            assert_eq!(NumberedCall::decode(&numbered_call.encode()), Some(numbered_call));
            assert_eq!(NumberedCall::decode(&numbered_call.encode()[..23]), None);
        }

        // Bytes 0, 1 and 2 hold the operation, element type and reduction. Set each to its first
        // invalid code.
        for (index, code) in [(0, 12), (1, 8), (2, 5)] {
            let mut bytes = cases[0].0.encode();
            bytes[index] = code;
            assert_eq!(CallSignature::decode(&bytes), None);
        }
    }
}
