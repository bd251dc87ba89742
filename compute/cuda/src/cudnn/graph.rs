//! Builds graphs of operations with cuDNN's backend API, and compiles and runs them.

use std::ffi::c_void;
use std::ptr::null_mut;
use std::sync::{Mutex, PoisonError};

use cudarc::cudnn::sys::cudnnBackendAttributeName_t::{self as Attribute, *};
use cudarc::cudnn::sys::cudnnBackendAttributeType_t::{self as AttributeType, *};
use cudarc::cudnn::sys::cudnnBackendDescriptorType_t::{self as DescriptorType, *};
use cudarc::cudnn::sys::{
    self as dnn, cudnnDataType_t as DataType, cudnnPointwiseMode_t as Pointwise,
    cudnnReduceTensorOp_t as Reduction,
};

use super::Cudnn;
use crate::error::{Error, unwrap_or_raise};
use crate::functions::RawHandle;
use crate::gpu::Gpu;

/// The IDs of the tensors that callers bind to memory are below this.
const FIRST_INTERNAL_ID: i64 = 1000;
/// The most engines that are tried for a graph.
const MAX_ENGINES: usize = 16;

/// The value of a descriptor's attribute: an array of some type.
struct Value {
    kind: AttributeType,
    /// One element per word. Narrower types have only one element, in the word's first bytes.
    words: Vec<u64>,
}

impl Value {
    fn one(kind: AttributeType, word: u64) -> Self {
        Self { kind, words: vec![word] }
    }

    fn integers(numbers: &[usize]) -> Self {
        Self { kind: CUDNN_TYPE_INT64, words: numbers.iter().map(|it| *it as u64).collect() }
    }

    fn data_type(data_type: DataType) -> Self {
        Self::one(CUDNN_TYPE_DATA_TYPE, data_type as u64)
    }

    fn descriptor(raw: RawHandle<c_void>) -> Self {
        Self::one(CUDNN_TYPE_BACKEND_DESCRIPTOR, raw.0.expose_provenance() as u64)
    }
}

/// A backend descriptor, which is destroyed on drop.
struct Descriptor {
    cudnn: &'static Cudnn,
    raw: RawHandle<c_void>,
}

impl Descriptor {
    fn empty(cudnn: &'static Cudnn, kind: DescriptorType) -> Result<Self, Error> {
        let mut raw = null_mut();
        // SAFETY: the call writes one handle.
        let code = unsafe { (cudnn.functions.cudnnBackendCreateDescriptor)(kind, &mut raw) };
        cudnn.check("cudnnBackendCreateDescriptor", code)?;
        Ok(Self { cudnn, raw: RawHandle(raw) })
    }

    fn finalized(
        cudnn: &'static Cudnn,
        kind: DescriptorType,
        attributes: impl IntoIterator<Item = (Attribute, Value)>,
    ) -> Result<Self, Error> {
        let descriptor = Self::empty(cudnn, kind)?;
        for (name, Value { kind, words }) in attributes {
            let set = cudnn.functions.cudnnBackendSetAttribute;
            // SAFETY: the words hold as many elements as stated, which the library copies.
            let code = unsafe {
                set(descriptor.raw.0, name, kind, words.len() as i64, words.as_ptr().cast())
            };
            cudnn.check("cudnnBackendSetAttribute", code)?;
        }
        // SAFETY: the descriptor is valid.
        let code = unsafe { (cudnn.functions.cudnnBackendFinalize)(descriptor.raw.0) };
        cudnn.check("cudnnBackendFinalize", code).map(|()| descriptor)
    }

    /// Reads an attribute into `elements`, and returns how many it has.
    ///
    /// # Safety
    /// `T` must be the C type of `kind`.
    unsafe fn get<T>(
        &self,
        name: Attribute,
        kind: AttributeType,
        elements: &mut [T],
    ) -> Result<usize, Error> {
        let mut count = 0;
        let get = self.cudnn.functions.cudnnBackendGetAttribute;
        let capacity = elements.len() as i64;
        // SAFETY: the library writes at most `capacity` elements, of the type that the caller gave.
        let code = unsafe {
            get(self.raw.0, name, kind, capacity, &mut count, elements.as_mut_ptr().cast())
        };
        self.cudnn.check("cudnnBackendGetAttribute", code)?;
        Ok(count.min(capacity) as usize)
    }

    /// Reads an attribute that is a list of at most `capacity` descriptors.
    fn children(
        &self,
        name: Attribute,
        kind: DescriptorType,
        capacity: usize,
    ) -> Result<Vec<Self>, Error> {
        let mut children: Vec<Self> =
            (0..capacity).map(|_| Self::empty(self.cudnn, kind)).collect::<Result<_, _>>()?;
        let mut handles: Vec<*mut c_void> = children.iter().map(|child| child.raw.0).collect();
        // SAFETY: a descriptor is a pointer. The library fills the descriptors that it is given.
        children.truncate(unsafe { self.get(name, CUDNN_TYPE_BACKEND_DESCRIPTOR, &mut handles) }?);
        Ok(children)
    }

    /// Returns whether the engine of this configuration gives the same bits in every run.
    fn is_deterministic(&self) -> Result<bool, Error> {
        let engines =
            self.children(CUDNN_ATTR_ENGINECFG_ENGINE, CUDNN_BACKEND_ENGINE_DESCRIPTOR, 1)?;
        let Some(engine) = engines.first() else { return Ok(false) };
        let mut notes = [0u32; 32];
        // SAFETY: a note is a C enum.
        let count = unsafe {
            engine.get(CUDNN_ATTR_ENGINE_NUMERICAL_NOTE, CUDNN_TYPE_NUMERICAL_NOTE, &mut notes)
        }?;
        let warning = dnn::cudnnBackendNumericalNote_t::CUDNN_NUMERICAL_NOTE_NONDETERMINISTIC;
        Ok(!notes[..count].contains(&(warning as u32)))
    }
}

impl Drop for Descriptor {
    fn drop(&mut self) {
        // SAFETY: the descriptor is destroyed once.
        unsafe { (self.cudnn.functions.cudnnBackendDestroyDescriptor)(self.raw.0) };
    }
}

/// The element type and the four dimensions of a tensor.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    pub data_type: DataType,
    pub dims: [usize; 4],
    pub strides: [usize; 4],
    /// A tensor with the offset of each batch entry, which replaces the first stride.
    pub offsets: Option<RawHandle<c_void>>,
}

impl Layout {
    /// Returns a row-major layout.
    pub(super) fn dense(data_type: DataType, dims: [usize; 4]) -> Self {
        let strides = std::array::from_fn(|axis| dims[axis + 1..].iter().product());
        Self { data_type, dims, strides, offsets: None }
    }

    /// Swaps the last two dimensions, without moving any element.
    pub(super) fn transposed(mut self) -> Self {
        self.dims.swap(2, 3);
        self.strides.swap(2, 3);
        self
    }

    pub(super) fn of_type(self, data_type: DataType) -> Self {
        Self { data_type, ..self }
    }
}

/// A tensor of a [`Graph`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Tensor {
    pub raw: RawHandle<c_void>,
    pub layout: Layout,
}

/// A graph under construction. Its methods raise the library's errors.
pub(super) struct Graph {
    cudnn: &'static Cudnn,
    /// Owns the descriptors that the tensors and operations refer to.
    descriptors: Vec<Descriptor>,
    operations: Vec<RawHandle<c_void>>,
    /// The IDs and values of the constants.
    scalars: Vec<(i64, f32)>,
}

impl Graph {
    pub(super) fn new(cudnn: &'static Cudnn) -> Self {
        Self { cudnn, descriptors: Vec::new(), operations: Vec::new(), scalars: Vec::new() }
    }

    /// Adds a tensor that [`Plan::run`] binds to GPU memory by its `id`.
    pub(super) fn stored(&mut self, id: i64, layout: Layout) -> Tensor {
        self.tensor(id, layout, None)
    }

    /// Adds an intermediate result, which exists only inside the kernels.
    pub(super) fn temporary(&mut self, layout: Layout) -> Tensor {
        self.tensor(self.internal_id(), layout, Some(CUDNN_ATTR_TENSOR_IS_VIRTUAL))
    }

    pub(super) fn scalar(&mut self, value: f32) -> Tensor {
        let id = self.internal_id();
        self.scalars.push((id, value));
        let layout = Layout::dense(DataType::CUDNN_DATA_FLOAT, [1; 4]);
        self.tensor(id, layout, Some(CUDNN_ATTR_TENSOR_IS_BY_VALUE))
    }

    /// Applies a function to one, two or three inputs, in f32, into a temporary like the first.
    pub(super) fn map(&mut self, function: Pointwise, inputs: &[Tensor]) -> Tensor {
        let out = self.temporary(Layout::dense(DataType::CUDNN_DATA_FLOAT, inputs[0].layout.dims));
        self.pointwise(function, DataType::CUDNN_DATA_FLOAT, None, inputs, out)
    }

    /// Applies a function in `math_type`. Only an index has an `axis`.
    pub(super) fn pointwise(
        &mut self,
        function: Pointwise,
        math_type: DataType,
        axis: Option<usize>,
        inputs: &[Tensor],
        out: Tensor,
    ) -> Tensor {
        let settings = [
            (CUDNN_ATTR_POINTWISE_MODE, Value::one(CUDNN_TYPE_POINTWISE_MODE, function as u64)),
            (CUDNN_ATTR_POINTWISE_MATH_PREC, Value::data_type(math_type)),
        ];
        let axis = axis.map(|axis| (CUDNN_ATTR_POINTWISE_AXIS, Value::integers(&[axis])));
        let settings =
            self.add(CUDNN_BACKEND_POINTWISE_DESCRIPTOR, settings.into_iter().chain(axis));

        let input_names = [
            CUDNN_ATTR_OPERATION_POINTWISE_XDESC,
            CUDNN_ATTR_OPERATION_POINTWISE_BDESC,
            CUDNN_ATTR_OPERATION_POINTWISE_TDESC,
        ];
        let mut parts = vec![
            (CUDNN_ATTR_OPERATION_POINTWISE_PW_DESCRIPTOR, settings),
            (CUDNN_ATTR_OPERATION_POINTWISE_YDESC, out.raw),
        ];
        parts.extend(input_names.into_iter().zip(inputs.iter().map(|input| input.raw)));
        self.operation(CUDNN_BACKEND_OPERATION_POINTWISE_DESCRIPTOR, parts);
        out
    }

    /// Multiplies matrices. `sizes` can give each batch entry its own M, N and K.
    pub(super) fn matmul(
        &mut self,
        [left, right]: [Tensor; 2],
        sizes: [Option<Tensor>; 3],
        out: Tensor,
    ) -> Tensor {
        let math_type = (CUDNN_ATTR_MATMUL_COMP_TYPE, Value::data_type(DataType::CUDNN_DATA_FLOAT));
        let mut parts = vec![
            (
                CUDNN_ATTR_OPERATION_MATMUL_DESC,
                self.add(CUDNN_BACKEND_MATMUL_DESCRIPTOR, [math_type]),
            ),
            (CUDNN_ATTR_OPERATION_MATMUL_ADESC, left.raw),
            (CUDNN_ATTR_OPERATION_MATMUL_BDESC, right.raw),
            (CUDNN_ATTR_OPERATION_MATMUL_CDESC, out.raw),
        ];
        let size_names = [
            CUDNN_ATTR_OPERATION_MATMUL_GEMM_M_OVERRIDE_DESC,
            CUDNN_ATTR_OPERATION_MATMUL_GEMM_N_OVERRIDE_DESC,
            CUDNN_ATTR_OPERATION_MATMUL_GEMM_K_OVERRIDE_DESC,
        ];
        parts.extend(
            size_names.into_iter().zip(sizes).filter_map(|(name, it)| Some((name, it?.raw))),
        );
        self.operation(CUDNN_BACKEND_OPERATION_MATMUL_DESCRIPTOR, parts);
        out
    }

    /// Reduces the dimensions in which `out` is smaller than `input`.
    pub(super) fn reduce(&mut self, reduction: Reduction, input: Tensor, out: Tensor) -> Tensor {
        let reduction = Value::one(CUDNN_TYPE_REDUCTION_OPERATOR_TYPE, reduction as u64);
        let settings = [
            (CUDNN_ATTR_REDUCTION_OPERATOR, reduction),
            (CUDNN_ATTR_REDUCTION_COMP_TYPE, Value::data_type(DataType::CUDNN_DATA_FLOAT)),
        ];
        let parts = vec![
            (
                CUDNN_ATTR_OPERATION_REDUCTION_DESC,
                self.add(CUDNN_BACKEND_REDUCTION_DESCRIPTOR, settings),
            ),
            (CUDNN_ATTR_OPERATION_REDUCTION_XDESC, input.raw),
            (CUDNN_ATTR_OPERATION_REDUCTION_YDESC, out.raw),
        ];
        self.operation(CUDNN_BACKEND_OPERATION_REDUCTION_DESCRIPTOR, parts);
        out
    }

    /// Swaps the last two dimensions, and converts to `data_type`.
    pub(super) fn transpose(&mut self, input: Tensor, data_type: DataType) -> Tensor {
        let out = self.temporary(input.layout.transposed().of_type(data_type));
        let parts = vec![
            (CUDNN_ATTR_OPERATION_RESHAPE_XDESC, input.raw),
            (CUDNN_ATTR_OPERATION_RESHAPE_YDESC, out.raw),
        ];
        self.operation(CUDNN_BACKEND_OPERATION_RESHAPE_DESCRIPTOR, parts);
        out
    }

    /// Compiles the graph with the first deterministic engine that the heuristic proposes.
    pub(super) fn compile(mut self, gpu: Gpu) -> Result<Plan, Error> {
        let cudnn = self.cudnn;
        let mut handle = null_mut();
        gpu.enter()?;
        // SAFETY: the first call writes one handle, which is never destroyed.
        unsafe {
            cudnn.check("cudnnCreate", (cudnn.functions.cudnnCreate)(&mut handle))?;
            let stream = gpu.compute_stream().as_raw().cast();
            cudnn.check("cudnnSetStream", (cudnn.functions.cudnnSetStream)(handle, stream))?;
        }
        let handle_value = || Value::one(CUDNN_TYPE_HANDLE, handle.expose_provenance() as u64);

        let words = self.operations.iter().map(|it| it.0.expose_provenance() as u64).collect();
        let operations = Value { kind: CUDNN_TYPE_BACKEND_DESCRIPTOR, words };
        let graph = self.add(
            CUDNN_BACKEND_OPERATIONGRAPH_DESCRIPTOR,
            [
                (CUDNN_ATTR_OPERATIONGRAPH_OPS, operations),
                (CUDNN_ATTR_OPERATIONGRAPH_HANDLE, handle_value()),
            ],
        );
        let mode = dnn::cudnnBackendHeurMode_t::CUDNN_HEUR_MODE_A;
        let query = [
            (CUDNN_ATTR_ENGINEHEUR_OPERATION_GRAPH, Value::descriptor(graph)),
            (CUDNN_ATTR_ENGINEHEUR_MODE, Value::one(CUDNN_TYPE_HEUR_MODE, mode as u64)),
        ];
        let heuristic = Descriptor::finalized(cudnn, CUDNN_BACKEND_ENGINEHEUR_DESCRIPTOR, query)?;

        let mut failure =
            Error::Unavailable("cuDNN has no deterministic engine for a graph".into());
        let results = CUDNN_ATTR_ENGINEHEUR_RESULTS;
        for config in
            heuristic.children(results, CUDNN_BACKEND_ENGINECFG_DESCRIPTOR, MAX_ENGINES)?
        {
            if !config.is_deterministic()? {
                continue;
            }
            let attributes = [
                (CUDNN_ATTR_EXECUTION_PLAN_HANDLE, handle_value()),
                (CUDNN_ATTR_EXECUTION_PLAN_ENGINE_CONFIG, Value::descriptor(config.raw)),
            ];
            match Descriptor::finalized(cudnn, CUDNN_BACKEND_EXECUTION_PLAN_DESCRIPTOR, attributes)
            {
                Ok(plan) => {
                    let mut workspace_bytes = [0usize];
                    let name = CUDNN_ATTR_EXECUTION_PLAN_WORKSPACE_SIZE;
                    // SAFETY: the size is a 64-bit integer.
                    unsafe { plan.get(name, CUDNN_TYPE_INT64, &mut workspace_bytes) }?;
                    self.descriptors.extend([heuristic, config]);
                    let handle = Mutex::new(RawHandle(handle));
                    return Ok(Plan {
                        gpu,
                        handle,
                        plan,
                        workspace_bytes: workspace_bytes[0],
                        graph: self,
                    });
                }
                // Only an engine that does not support the graph is skipped. A passing failure,
                // such as a lack of memory, must not choose an engine with other bits.
                Err(error @ Error::Unavailable(_)) => failure = error,
                Err(error) => return Err(error),
            }
        }
        Err(failure)
    }

    fn internal_id(&self) -> i64 {
        FIRST_INTERNAL_ID + self.descriptors.len() as i64
    }

    fn tensor(&mut self, id: i64, layout: Layout, flag: Option<Attribute>) -> Tensor {
        let mut attributes = vec![
            (CUDNN_ATTR_TENSOR_UNIQUE_ID, Value::integers(&[id as usize])),
            (CUDNN_ATTR_TENSOR_DATA_TYPE, Value::data_type(layout.data_type)),
            (CUDNN_ATTR_TENSOR_DIMENSIONS, Value::integers(&layout.dims)),
            (CUDNN_ATTR_TENSOR_STRIDES, Value::integers(&layout.strides)),
            (CUDNN_ATTR_TENSOR_BYTE_ALIGNMENT, Value::integers(&[16])),
        ];
        attributes.extend(flag.map(|flag| (flag, Value::one(CUDNN_TYPE_BOOLEAN, 1))));
        let offsets = layout.offsets.map(Value::descriptor);
        attributes.extend(offsets.map(|offsets| (CUDNN_ATTR_TENSOR_RAGGED_OFFSET_DESC, offsets)));
        Tensor { raw: self.add(CUDNN_BACKEND_TENSOR_DESCRIPTOR, attributes), layout }
    }

    fn operation(&mut self, kind: DescriptorType, parts: Vec<(Attribute, RawHandle<c_void>)>) {
        let attributes = parts.into_iter().map(|(name, raw)| (name, Value::descriptor(raw)));
        let operation = self.add(kind, attributes);
        self.operations.push(operation);
    }

    fn add(
        &mut self,
        kind: DescriptorType,
        attributes: impl IntoIterator<Item = (Attribute, Value)>,
    ) -> RawHandle<c_void> {
        let descriptor = unwrap_or_raise(Descriptor::finalized(self.cudnn, kind, attributes));
        self.descriptors.push_mut(descriptor).raw
    }
}

/// A compiled graph.
pub(super) struct Plan {
    gpu: Gpu,
    /// Each plan has its own handle, so that several threads can compile at once.
    handle: Mutex<RawHandle<dnn::cudnnContext>>,
    plan: Descriptor,
    workspace_bytes: usize,
    graph: Graph,
}

impl Plan {
    /// Enqueues the graph on the compute stream.
    ///
    /// # Safety
    /// `addresses` must give each stored tensor's ID with GPU memory that holds all its elements.
    pub(super) unsafe fn run(&self, addresses: &[(i64, u64)]) -> Result<(), Error> {
        let Graph { cudnn, ref scalars, .. } = self.graph;
        let workspace = self.gpu.alloc_uninit::<u8>(self.workspace_bytes);
        let scalars = scalars
            .iter()
            .map(|(id, value)| (*id, std::ptr::from_ref(value).expose_provenance() as u64));
        let (ids, pointers) = addresses
            .iter()
            .copied()
            .chain(scalars)
            .map(|(id, address)| (id as u64, address))
            .unzip();
        let bindings = [
            (CUDNN_ATTR_VARIANT_PACK_UNIQUE_IDS, Value { kind: CUDNN_TYPE_INT64, words: ids }),
            (
                CUDNN_ATTR_VARIANT_PACK_DATA_POINTERS,
                Value { kind: CUDNN_TYPE_VOID_PTR, words: pointers },
            ),
            (
                CUDNN_ATTR_VARIANT_PACK_WORKSPACE,
                Value::one(CUDNN_TYPE_VOID_PTR, workspace.address()),
            ),
        ];
        let bindings =
            Descriptor::finalized(cudnn, CUDNN_BACKEND_VARIANT_PACK_DESCRIPTOR, bindings)?;

        let handle = self.handle.lock().unwrap_or_else(PoisonError::into_inner);
        self.gpu.enter()?;
        // SAFETY: the descriptors are finalized, and the caller guarantees the addresses.
        let code = unsafe {
            (cudnn.functions.cudnnBackendExecute)(handle.0, self.plan.raw.0, bindings.raw.0)
        };
        cudnn.check("cudnnBackendExecute", code)
    }
}
