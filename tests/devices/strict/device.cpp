// An accelerator for tests. It has the host's memory and computes with the CPU's kernels, so its
// results are real. It is as strict as a GPU: no operation mixes its tensors with those of the CPU,
// and streams have to wait for each other (see streams.h).

#include <ATen/EmptyTensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/unfold_native.h>
#include <ATen/ops/view_native.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <c10/core/impl/alloc_cpu.h>
#include <torch/library.h>

#include "streams.h"

namespace {

using at::Tensor;
using c10::IValue;
using c10::OperatorHandle;
using std::optional;
using strict::current_stream;
using strict::Point;
using strict::streams;
using torch::jit::Stack;
using Sizes = at::IntArrayRef;

const at::Device STRICT(at::kPrivateUse1, 0);
const c10::DispatchKeySet ON_CPU(c10::DispatchKey::CPU);
const c10::DispatchKeySet ON_STRICT(c10::DispatchKey::PrivateUse1);

// the device

struct Allocator : at::Allocator {
  const bool is_pinned;

  explicit Allocator(bool is_pinned) : is_pinned(is_pinned) {}

  at::DataPtr allocate(size_t bytes) override {
    const at::Device device = is_pinned ? at::Device(at::kCPU) : STRICT;
    if (bytes == 0) return at::DataPtr(nullptr, device);
    char* memory = static_cast<char*>(c10::alloc_cpu(bytes));
    const bool fits = streams.add_block(memory, bytes, is_pinned);
    if (!fits) c10::free_cpu(memory);
    TORCH_CHECK_WITH(OutOfMemoryError, fits, "the strict device is out of memory: ", bytes,
                     " bytes do not fit beside ", streams.counts().allocated);
    return at::DataPtr(memory, memory, release, device);
  }
  static void release(void* memory) {
    streams.remove_block(static_cast<char*>(memory));
    c10::free_cpu(memory);
  }
  void copy_data(void* target, const void* source, size_t bytes) const override {
    default_copy_data(target, source, bytes);
  }
};
Allocator allocator(false);
Allocator pinned_allocator(true);

// What `torch.Stream`, `torch.Event` and autograd call. An event is a `Point`.
struct Guard : c10::impl::NoOpDeviceGuardImpl<at::kPrivateUse1> {
  static c10::Stream named(int64_t id) { return c10::Stream(c10::Stream::UNSAFE, STRICT, id); }
  static Point point_of(void* event) { return event ? *static_cast<Point*>(event) : Point(); }

  at::Device getDevice() const override { return STRICT; }
  at::Device exchangeDevice(at::Device) const override { return STRICT; }
  void synchronizeDevice(c10::DeviceIndex) const override { streams.wait_for_all(); }

  c10::Stream getStream(at::Device) const noexcept override { return named(current_stream); }
  c10::Stream getDefaultStream(at::Device) const override { return named(strict::COMPUTE); }
  c10::Stream getNewStream(at::Device, int) const override { return named(streams.add_stream()); }
  c10::Stream exchangeStream(c10::Stream stream) const noexcept override {
    return named(std::exchange(current_stream, stream.id()));
  }
  bool queryStream(const c10::Stream& stream) const override {
    return streams.query(streams.end_of(stream.id()));
  }
  void synchronizeStream(const c10::Stream& stream) const override {
    streams.wait_for_stream(stream.id());
  }

  void record(void** event, const c10::Stream& stream, c10::DeviceIndex,
              c10::EventFlag) const override {
    if (!*event) *event = new Point;
    *static_cast<Point*>(*event) = streams.end_of(stream.id());
  }
  void block(void* event, const c10::Stream& stream) const override {
    streams.make_wait(stream.id(), point_of(event));
  }
  bool queryEvent(void* event) const override { return streams.query(point_of(event)); }
  void synchronizeEvent(void* event) const override { streams.wait(point_of(event)); }
  void destroyEvent(void* event, c10::DeviceIndex) const noexcept override {
    delete static_cast<Point*>(event);
  }
};

struct Hooks : at::PrivateUse1HooksInterface {
  Hooks() { at::RegisterPrivateUse1HooksInterface(this); }
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(at::DeviceIndex) const override { return true; }
  bool isPinnedPtr(const void* address) const override { return streams.is_pinned(address); }
  at::Allocator* getPinnedMemoryAllocator() const override { return &pinned_allocator; }
};
Hooks hooks;

// what it refuses

at::ScalarType allowed(optional<at::ScalarType> asked) {
  const auto type = c10::dtype_or_default(asked);
  TORCH_CHECK_TYPE(type != at::kDouble || !std::getenv("STRICT_WITHOUT_FLOAT64"),
                   "the strict device has no float64");
  return type;
}

// A single number may be on the CPU, as with CUDA.
void require_on_device(const Tensor& tensor, const char* operation) {
  const bool is_foreign = tensor.defined() && tensor.is_cpu() && tensor.dim() && tensor.numel();
  TORCH_CHECK(!is_foreign, operation, " on the strict device has got a tensor of the CPU");
}

// memory

// The bytes from the first value of `tensor` to its last, with any gaps between them.
strict::Bytes bytes_of(const Tensor& tensor) {
  char* begin = static_cast<char*>(tensor.data_ptr());
  return {begin, begin + at::detail::computeStorageNbytes(tensor.sizes(), tensor.strides(),
                                                          tensor.itemsize())};
}

// A storage of the CPU in memory that it does not own. If it grows, it moves to memory of its own.
at::Storage borrow(void* memory, size_t bytes) {
  return at::Storage(at::Storage::use_byte_size_t(), bytes, at::DataPtr(memory, at::kCPU),
                     c10::GetCPUAllocator(), true);
}

Tensor cpu_tensor_like(const Tensor& tensor, at::Storage storage, int64_t offset) {
  Tensor made = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), ON_CPU, tensor.dtype());
  made.unsafeGetTensorImpl()->set_sizes_and_strides(tensor.sizes(), tensor.strides(), offset);
  return made;
}

// A tensor of the CPU in the same memory.
Tensor cpu_view(const Tensor& tensor) {
  if (tensor.is_cpu()) return tensor;
  const auto bytes = bytes_of(tensor);
  return cpu_tensor_like(tensor, borrow(bytes.begin, bytes.size()), 0);
}

Tensor empty(Sizes sizes, optional<at::ScalarType> type, optional<at::Layout>, optional<at::Device>,
             optional<bool>, optional<at::MemoryFormat> format) {
  return at::detail::empty_generic(sizes, &allocator, ON_STRICT, allowed(type), format);
}

Tensor empty_strided(Sizes sizes, Sizes strides, optional<at::ScalarType> type,
                     optional<at::Layout>, optional<at::Device>, optional<bool>) {
  return at::detail::empty_strided_generic(sizes, strides, &allocator, ON_STRICT, allowed(type));
}

// Only outputs are resized, so the values need not be kept.
const Tensor& resize(const Tensor& tensor, Sizes sizes, optional<at::MemoryFormat>) {
  if (tensor.sizes() != sizes) {
    const size_t values = tensor.storage_offset() + c10::multiply_integers(sizes);
    const size_t needed = tensor.itemsize() * values;
    if (tensor.storage().nbytes() < needed) {
      tensor.storage().set_data_ptr_noswap(allocator.allocate(needed));
      tensor.storage().set_nbytes(needed);
    }
    tensor.unsafeGetTensorImpl()->set_sizes_contiguous(sizes);
  }
  return tensor;
}

Tensor& set_storage(Tensor& tensor, at::Storage storage, int64_t offset, Sizes sizes, Sizes strides) {
  tensor.unsafeGetTensorImpl()->set_storage_keep_dtype(std::move(storage));
  tensor.unsafeGetTensorImpl()->set_sizes_and_strides(sizes, strides, offset);
  return tensor;
}

Tensor& set_whole_storage(Tensor& tensor, at::Storage storage) {
  const int64_t size = storage.nbytes() / tensor.itemsize();
  return set_storage(tensor, std::move(storage), 0, {size}, {1});
}

Tensor& set_tensor(Tensor& tensor, const Tensor& source) {
  TORCH_CHECK(!source.is_cpu(), "set_ on the strict device has got a tensor of the CPU");
  if (tensor.is_same(source)) return tensor;
  return set_storage(tensor, source.storage(), source.storage_offset(), source.sizes(),
                     source.strides());
}

void record_stream(const OperatorHandle&, Stack* stack) {
  const c10::Stream stream = torch::jit::pop(*stack).toStream();
  streams.record_stream(torch::jit::pop(*stack).toTensor().storage().data(), stream.id());
}

// copies

void copy_between_host_and_device(const Tensor& source, const Tensor& target, bool non_blocking) {
  const bool to_host = target.is_cpu();
  const Tensor& host = to_host ? target : source;
  const auto bytes = bytes_of(host);
  streams.finish_copy(host.nbytes(), to_host);
  // Only a whole piece of pinned memory can be copied while the host goes on.
  if (!non_blocking || !host.is_non_overlapping_and_dense() || !streams.is_pinned(bytes.begin)) {
    streams.wait_for_stream(current_stream);
    cpu_view(target).copy_(cpu_view(source));
  } else if (to_host) {
    std::string values(bytes.size(), 0);
    cpu_tensor_like(target, borrow(values.data(), values.size()), 0).copy_(cpu_view(source));
    streams.finish();
    streams.start_download(bytes, std::move(values), target.numel() == 1);
  } else {
    streams.start_upload(bytes);
    cpu_view(target).copy_(source);
    streams.finish();
  }
}

Tensor copy(const Tensor& source, const Tensor& target, bool non_blocking) {
  if (target.numel() == 0) return target;
  streams.launch();
  streams.use(bytes_of(source), false, "a copy");
  streams.use(bytes_of(target), true, "a copy");
  if (source.is_cpu() || target.is_cpu()) {
    copy_between_host_and_device(source, target, non_blocking);
  } else {
    cpu_view(target).copy_(cpu_view(source));
    streams.finish();
  }
  return target;
}

at::Scalar item(const Tensor& tensor) {
  streams.launch();
  streams.use(bytes_of(tensor), false, "item");
  streams.finish_copy(tensor.itemsize(), true);
  streams.wait_for_stream(current_stream);
  return cpu_view(tensor).item();
}

// operations

// The tensors of one operation, and their twins: tensors of the CPU in the same memory.
class Twins {
 public:
  explicit Twins(const char* operation) : operation_(operation) {}

  IValue to_cpu(const IValue& argument, bool is_written) {
    if (argument.isDevice()) return at::Device(at::kCPU);
    // A list with optional tensors holds indices, which may be on the CPU.
    const bool may_be_on_cpu = argument.isOptionalTensorList();
    return map_tensors(argument, [&](const Tensor& tensor) {
      if (!may_be_on_cpu) require_on_device(tensor, operation_);
      return tensor.is_cpu() ? tensor : twin_of(tensor, is_written);
    });
  }

  // Gives outputs the sizes and values of their twins, if the kernel has resized or moved those.
  void follow_resizes() {
    for (const auto& [tensor, twin] : written_) {
      if (tensor.sizes() == twin.sizes() && tensor.data_ptr() == twin.data_ptr()) continue;
      resize(tensor, twin.sizes(), std::nullopt);
      fill(tensor, twin.clone());  // the twin may have other strides in the same memory
    }
  }

  IValue to_device(const IValue& result) {
    return map_tensors(result, [&](const Tensor& twin) {
      for (const auto& pair : written_) {
        if (pair.second.is_same(twin)) return pair.first;
      }
      const Tensor tensor = ::empty_strided(twin.sizes(), twin.strides(), twin.scalar_type(),
                                            std::nullopt, std::nullopt, std::nullopt);
      fill(tensor, twin);
      return tensor;
    });
  }

 private:
  static IValue map_tensors(const IValue& value, c10::function_ref<Tensor(const Tensor&)> change) {
    if (value.isTensor()) return value.toTensor().defined() ? change(value.toTensor()) : value;
    if (!value.isTensorList() && !value.isOptionalTensorList()) return value;
    c10::impl::GenericList changed(value.toList().elementType());
    for (const IValue& each : value.toListRef()) changed.push_back(map_tensors(each, change));
    return changed;
  }

  // Twins share storages as their tensors do, so that the kernels notice overlapping arguments.
  Tensor twin_of(const Tensor& tensor, bool is_written) {
    streams.use(bytes_of(tensor), is_written, operation_);
    at::Storage& storage = storages_[tensor.storage().unsafeGetStorageImpl()];
    if (!storage) storage = borrow(tensor.storage().mutable_data(), tensor.storage().nbytes());
    Tensor& twin = twins_[tensor.unsafeGetTensorImpl()];
    if (!twin.defined()) twin = cpu_tensor_like(tensor, storage, tensor.storage_offset());
    if (is_written) written_.emplace_back(tensor, twin);
    return twin;
  }

  void fill(const Tensor& tensor, const Tensor& values) {
    streams.use(bytes_of(tensor), true, operation_);
    cpu_view(tensor).copy_(values);
  }

  const char* operation_;
  std::map<const void*, at::Storage> storages_;
  std::map<const void*, Tensor> twins_;
  std::vector<std::pair<Tensor, Tensor>> written_;
};

bool has_mask(const IValue& indices) {
  for (const IValue& index : indices.toListRef()) {
    const bool is_on_device = index.isTensor() && index.toTensor().is_privateuseone();
    if (is_on_device && index.toTensor().scalar_type() == at::kBool) return true;
  }
  return false;
}

// Returns whether the host needs values of the device to go on, such as the size of the result.
bool blocks(const OperatorHandle& operation, const Stack& arguments) {
  const std::string& name = operation.schema().name();
  if (name == "aten::index") return false;  // torch has already called `nonzero` for a mask
  if (name == "aten::repeat_interleave") return arguments[1].isNone();  // no `output_size`
  if (name == "aten::_index_put_impl_") {  // a mask and a single number become `masked_fill_`
    return has_mask(arguments[1]) && !arguments[2].toTensor().is_cpu();
  }
  return operation.hasTag(at::Tag::dynamic_output_shape) ||
         operation.hasTag(at::Tag::data_dependent_output);
}

void on_cpu(const OperatorHandle& operation, Stack* stack) {
  const auto& schema = operation.schema();
  const size_t count = schema.arguments().size();
  const Stack arguments(stack->end() - count, stack->end());
  torch::jit::drop(*stack, count);

  streams.launch();
  Twins twins(schema.name().c_str());
  Stack values;
  for (size_t index = 0; index < count; index++) {
    const c10::AliasInfo* alias = schema.arguments()[index].alias_info();
    values.push_back(twins.to_cpu(arguments[index], alias && alias->isWrite()));
  }
  operation.redispatchBoxed(ON_CPU, &values);
  twins.follow_resizes();
  for (const IValue& result : values) stack->push_back(twins.to_device(result));
  streams.finish();
  if (blocks(operation, arguments)) streams.wait_for_stream(current_stream);
}

// A `_foreach_` call is one operation. If its lists mix devices, it is one for each tensor.
void for_each(const OperatorHandle& operation, Stack* stack) {
  for (const IValue& argument : torch::jit::last(stack, operation.schema().arguments().size())) {
    if (!argument.isTensorList()) continue;
    for (const IValue& each : argument.toListRef()) {
      if (each.toTensor().is_cpu()) return operation.redispatchBoxed(ON_CPU, stack);
    }
  }
  on_cpu(operation, stack);
}

// The CPU's convolutions have other names, and the backward one also takes the size of the bias.

void convolution(const OperatorHandle&, Stack* stack) {
  on_cpu(c10::Dispatcher::singleton().findSchemaOrThrow("aten::convolution", ""), stack);
}

void convolution_backward(const OperatorHandle& operation, Stack* stack) {
  const auto gradient = stack->end() - operation.schema().arguments().size();
  const std::vector<int64_t> bias_sizes = {gradient->toTensor().size(1)};
  stack->insert(gradient + 3, IValue(bias_sizes));
  on_cpu(c10::Dispatcher::singleton().findSchemaOrThrow("aten::convolution_backward", ""), stack);
}

template <c10::BoxedKernel::BoxedKernelFunction* function>
torch::CppFunction boxed() {
  return torch::CppFunction::makeFromBoxedFunction<function>();
}

}  // namespace

REGISTER_ALLOCATOR(at::kPrivateUse1, &allocator)
C10_REGISTER_GUARD_IMPL(PrivateUse1, Guard);

TORCH_LIBRARY_IMPL(aten, PrivateUse1, library) {
  library.impl("empty.memory_format", ::empty);
  library.impl("empty_strided", ::empty_strided);
  library.impl("resize_", ::resize);
  library.impl("set_.source_Storage_storage_offset", ::set_storage);
  library.impl("set_.source_Storage", ::set_whole_storage);
  library.impl("set_.source_Tensor", ::set_tensor);
  library.impl("record_stream", boxed<::record_stream>());
  library.impl("_copy_from", ::copy);
  library.impl("_local_scalar_dense", ::item);
  library.impl("as_strided", at::native::as_strided_tensorimpl);
  library.impl("view", at::native::view);
  library.impl("unfold", at::native::unfold);
  library.impl("_reshape_alias", at::native::_reshape_alias);
  library.impl("convolution_overrideable", boxed<::convolution>());
  library.impl("convolution_backward_overrideable", boxed<::convolution_backward>());
  library.impl("native_group_norm", boxed<on_cpu>());
  for (const auto& operation : c10::Dispatcher::singleton().getAllOpNames()) {
    if (!operation.name.starts_with("aten::_foreach_")) continue;
    library.impl(c10::toString(operation).c_str(), boxed<::for_each>());
  }
}

TORCH_LIBRARY_IMPL(_, PrivateUse1, library) { library.fallback(boxed<on_cpu>()); }

TORCH_LIBRARY_IMPL(_, AutocastPrivateUse1, library) {
  library.fallback(torch::CppFunction::makeFallthrough());
}

// strict_device.py calls these through ctypes.
extern "C" {
void strict_counts(strict::Counts* counts) { *counts = streams.counts(); }
void strict_reset_counts(bool only_peak) { streams.reset_counts(only_peak); }
void strict_sleep(double seconds) { streams.lag(seconds); }
void strict_set_fraction(double fraction) { streams.set_fraction(fraction); }
int64_t strict_total_bytes() { return streams.total_bytes; }
double strict_waited_s(int stream) { return streams.waited_s(stream); }
}
