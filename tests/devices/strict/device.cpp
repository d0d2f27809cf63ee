// An accelerator for tests. It has the host's memory and computes with the CPU's kernels, so its
// results are real. It is as strict as a GPU: no operation mixes its tensors with those of the CPU.
// With the variable STRICT_WITHOUT_FLOAT64 it also refuses that type, as mps does.

#include <ATen/EmptyTensor.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/native/CPUFallback.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/convolution.h>
#include <ATen/ops/convolution_backward.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/native_batch_norm.h>
#include <ATen/ops/unfold_native.h>
#include <ATen/ops/view_native.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <c10/core/impl/alloc_cpu.h>
#include <torch/library.h>

namespace {

using at::Tensor;
using std::optional;
using Sizes = at::IntArrayRef;
using Triple = std::tuple<Tensor, Tensor, Tensor>;

const at::Device STRICT(at::kPrivateUse1, 0);

// the device

struct Allocator : at::Allocator {
  at::DataPtr allocate(size_t bytes) override {
    void* memory = c10::alloc_cpu(bytes);
    return at::DataPtr(memory, memory, c10::free_cpu, STRICT);
  }
  void copy_data(void* target, const void* source, size_t bytes) const override {
    default_copy_data(target, source, bytes);
  }
};
Allocator allocator;

// One device, with one stream whose work is always complete.
struct Guard : c10::impl::NoOpDeviceGuardImpl<at::kPrivateUse1> {
  at::Device getDevice() const override { return STRICT; }
  at::Device exchangeDevice(at::Device) const override { return STRICT; }
  c10::Stream getStream(at::Device) const noexcept override {
    return c10::Stream(c10::Stream::DEFAULT, STRICT);
  }
  c10::Stream exchangeStream(c10::Stream stream) const noexcept override { return stream; }
  void record(void**, const c10::Stream&, c10::DeviceIndex, c10::EventFlag) const override {}
  void block(void*, const c10::Stream&) const override {}
};

struct Hooks : at::PrivateUse1HooksInterface {
  Hooks() { at::RegisterPrivateUse1HooksInterface(this); }
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(at::DeviceIndex) const override { return true; }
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
void require_on_device(const Tensor& tensor, const std::string& operation) {
  const bool is_foreign = tensor.defined() && tensor.is_cpu() && tensor.dim() && tensor.numel();
  TORCH_CHECK(!is_foreign, operation, " on the strict device has got a tensor of the CPU");
}

// memory

// A tensor of the CPU in the same memory.
Tensor cpu_view(const Tensor& tensor) {
  if (!tensor.defined() || tensor.is_cpu()) return tensor;
  const auto options = tensor.options().device(at::kCPU);
  return at::from_blob(tensor.data_ptr(), tensor.sizes(), tensor.strides(), options);
}

Tensor empty(Sizes sizes, optional<at::ScalarType> type, optional<at::Layout>, optional<at::Device>,
             optional<bool>, optional<at::MemoryFormat> format) {
  const c10::DispatchKeySet keys(c10::DispatchKey::PrivateUse1);
  return at::detail::empty_generic(sizes, &allocator, keys, allowed(type), format);
}

Tensor empty_strided(Sizes sizes, Sizes strides, optional<at::ScalarType> type,
                     optional<at::Layout>, optional<at::Device>, optional<bool>) {
  const c10::DispatchKeySet keys(c10::DispatchKey::PrivateUse1);
  return at::detail::empty_strided_generic(sizes, strides, &allocator, keys, allowed(type));
}

// Only outputs are resized, so the values need not be kept.
const Tensor& resize(const Tensor& tensor, Sizes sizes, optional<at::MemoryFormat>) {
  if (tensor.sizes() != sizes) {
    tensor.unsafeGetTensorImpl()->set_sizes_contiguous(sizes);
    const size_t needed = tensor.itemsize() * (tensor.storage_offset() + tensor.numel());
    if (tensor.storage().nbytes() < needed) {
      tensor.storage().set_data_ptr_noswap(allocator.allocate(needed));
      tensor.storage().set_nbytes(needed);
    }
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

Tensor copy(const Tensor& source, const Tensor& target, bool) {
  if (target.numel() > 0) cpu_view(target).copy_(cpu_view(source));
  return target;
}

Tensor resize_and_copy(const Tensor& source, const Tensor& target) {
  return copy(source, resize(target, source.sizes(), std::nullopt), false);
}

at::Scalar item(const Tensor& tensor) { return cpu_view(tensor).item(); }

// operations

void on_cpu(const c10::OperatorHandle& operation, torch::jit::Stack* stack) {
  const auto& schema = operation.schema();
  for (const auto& argument : torch::jit::last(stack, schema.arguments().size())) {
    if (argument.isTensor()) require_on_device(argument.toTensor(), schema.name());
    if (!argument.isTensorList()) continue;
    for (const auto& tensor : argument.toTensorVector()) require_on_device(tensor, schema.name());
  }
  at::native::cpu_fallback(operation, stack);
}

// The fallback does not suit the next three: the CPU's convolutions have other names, and batch norm
// changes its statistics without declaring that.

Tensor input(const optional<Tensor>& given) {
  const Tensor tensor = given.value_or(Tensor());
  require_on_device(tensor, "a convolution or batch norm");
  return cpu_view(tensor);
}

Tensor output(const Tensor& tensor) { return tensor.defined() ? tensor.to(STRICT) : tensor; }

Triple outputs(const Triple& tensors) {
  const auto& [first, second, third] = tensors;
  return {output(first), output(second), output(third)};
}

Tensor convolution(const Tensor& x, const Tensor& weight, const optional<Tensor>& bias, Sizes stride,
                   Sizes padding, Sizes dilation, bool transposed, Sizes added, int64_t groups) {
  return output(at::convolution(input(x), input(weight), input(bias), stride, padding, dilation,
                                transposed, added, groups));
}

Triple convolution_backward(const Tensor& gradient, const Tensor& x, const Tensor& weight,
                            Sizes stride, Sizes padding, Sizes dilation, bool transposed,
                            Sizes added, int64_t groups, std::array<bool, 3> wanted) {
  const int64_t channels = gradient.size(1);
  return outputs(at::convolution_backward(input(gradient), input(x), input(weight), Sizes(channels),
                                          stride, padding, dilation, transposed, added, groups,
                                          wanted));
}

Triple batch_norm(const Tensor& x, const optional<Tensor>& weight, const optional<Tensor>& bias,
                  const optional<Tensor>& mean, const optional<Tensor>& variance, bool training,
                  double momentum, double epsilon) {
  return outputs(at::native_batch_norm(input(x), input(weight), input(bias), input(mean),
                                       input(variance), training, momentum, epsilon));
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
  library.impl("_copy_from", ::copy);
  library.impl("_copy_from_and_resize", ::resize_and_copy);
  library.impl("_local_scalar_dense", ::item);
  library.impl("as_strided", at::native::as_strided_tensorimpl);
  library.impl("view", at::native::view);
  library.impl("unfold", at::native::unfold);
  library.impl("_reshape_alias", at::native::_reshape_alias);
  library.impl("convolution_overrideable", ::convolution);
  library.impl("convolution_backward_overrideable", ::convolution_backward);
  library.impl("native_batch_norm", ::batch_norm);
  library.impl("native_group_norm", torch::CppFunction::makeFromBoxedFunction<&on_cpu>());
}

TORCH_LIBRARY_IMPL(_, PrivateUse1, library) {
  library.fallback(torch::CppFunction::makeFromBoxedFunction<&on_cpu>());
}

TORCH_LIBRARY_IMPL(_, AutocastPrivateUse1, library) {
  library.fallback(torch::CppFunction::makeFallthrough());
}
