// Runs an operator of torch on a device: its CPU kernel computes in the device's memory.
//
// A launch must return its results before the stream has computed them. So we first rehearse the
// operator on zeros, which tells their shapes, and then queue the real computation. The queue holds
// only addresses, as a GPU's does, so memory that is reused too early gives wrong values.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/EmptyTensor.h>
#include <ATen/Parallel.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/empty_like.h>
#include <c10/core/CPUAllocator.h>
#include <c10/cuda/CUDAGuard.h>
#include <torch/library.h>
#include <unistd.h>

#include <shared_mutex>

#include "stand_in.h"

using namespace stand_in;
using at::Tensor;
using c10::IValue;
using c10::OperatorHandle;
using Values = std::vector<IValue>;
using Tensors = std::vector<Tensor>;

namespace {

// These are the members of `Trait` in ../operators.py.
enum Trait { WAITS_FOR_DATA = 1, INDEXES = 2, FOR_EACH = 4, IS_COPY = 8, IN_FLOAT32 = 16 };

// Tensors within arguments and results

using Change = std::function<Tensor(const Tensor&)>;

IValue changed(const IValue& value, const Change& change) {
  if (value.isTensor() && value.toTensor().defined()) return change(value.toTensor());
  if (!value.isList()) return value;
  c10::impl::GenericList list(value.toList().elementType());
  for (auto& element : value.toListRef()) list.push_back(changed(element, change));
  return list;
}

Values changed(Values values, const Change& change) {
  for (auto& value : values) value = changed(value, change);
  return values;
}

Tensors tensors_in(c10::ArrayRef<IValue> values) {
  Tensors found;
  for (auto& value : values) {
    if (value.isTensor() && value.toTensor().defined()) found.push_back(value.toTensor());
    if (value.isList()) std::ranges::move(tensors_in(value.toListRef()), std::back_inserter(found));
  }
  return found;
}

Tensors written_tensors(const OperatorHandle& op, const Values& arguments) {
  Values written;
  for (size_t index = 0; index < arguments.size(); index++) {
    auto* alias = op.schema().arguments()[index].alias_info();
    if (alias && alias->isWrite()) written.push_back(arguments[index]);
  }
  return tensors_in(written);
}

// CPU tensors in the place of a device's

size_t extent_of(const Tensor& tensor) {
  return at::detail::computeStorageNbytes(tensor.sizes(), tensor.strides(), tensor.itemsize());
}

Tensor shaped_like(const Tensor& tensor, c10::DataPtr memory) {
  c10::Storage storage({}, extent_of(tensor), std::move(memory), c10::GetCPUAllocator(), true);
  Tensor result = at::detail::make_tensor<c10::TensorImpl>(
      std::move(storage), c10::DispatchKeySet(c10::DispatchKey::CPU), tensor.dtype());
  result.unsafeGetTensorImpl()->set_sizes_and_strides(tensor.sizes(), tensor.strides());
  result._set_conj(tensor.is_conj());
  result._set_neg(tensor.is_neg());
  return result;
}

Tensor same_memory(const Tensor& tensor) {
  TORCH_CHECK(tensor.numel() == 0 || tensor.storage().nbytes() >= extent_of(tensor),
              "stand-in for CUDA: a kernel got a tensor whose memory was freed");
  return shaped_like(tensor, {tensor.data_ptr(), at::kCPU});
}

Tensor zeros(const Tensor& tensor) {
  c10::DataPtr memory = c10::GetCPUAllocator()->allocate(extent_of(tensor));
  if (memory) memset(memory.get(), 0, extent_of(tensor));
  return shaped_like(tensor, std::move(memory));
}

// A GPU gets the values of a host tensor at the launch.
Tensor snapshot(const Tensor& tensor) {
  Tensor copy = tensor.clone();
  if (tensor.unsafeGetTensorImpl()->is_wrapped_number()) {
    copy.unsafeGetTensorImpl()->set_wrapped_number(true);
  }
  return copy;
}

// Autograd, autocast and Python's modes have seen the operator already.
c10::impl::ForceDispatchKeyGuard only_kernels() {
  return {c10::default_included_set,
          c10::default_excluded_set | c10::autograd_dispatch_keyset_with_ADInplaceOrView |
              c10::python_ks};
}

// Random numbers depend on the seed and the offset of the device's generator, as on a GPU.
uint64_t draw_seed(const IValue& given, c10::Device device) {
  at::Generator generator =
      given.isNone() ? at::globalContext().defaultGenerator(device) : given.toGenerator();
  TORCH_CHECK(generator.device().is_cuda(), "Expected a 'cuda' device type for generator");
  std::lock_guard lock(generator.mutex());
  uint64_t offset = generator.get_offset();
  generator.set_offset(offset + 4);
  return std::hash<std::string>()(c10::str(generator.current_seed(), "+", offset));
}

// A stream must not compute while the exit destroys torch's dispatcher.
auto& computing = *new std::shared_mutex;
std::atomic<bool> is_exiting = false;

void stop_computing_at_exit() {
  static pid_t owner = getpid();
  [[maybe_unused]] static int registered = atexit([] {
    is_exiting = true;
    if (getpid() == owner) std::lock_guard wait(computing);
  });
}

// One call of a CPU kernel. It refers to no tensor of the program.
struct HostCall {
  OperatorHandle op;
  int traits;
  Values arguments;

  Values run() const {
    Values stack = arguments;
    auto narrow = traits & IN_FLOAT32 ? stack[0].toTensor().scalar_type() : at::kFloat;
    bool widens = narrow == at::kHalf || narrow == at::kBFloat16;
    for (auto& tensor : widens ? tensors_in(stack) : Tensors()) {
      widens = widens && tensor.scalar_type() == narrow;
    }
    if (widens) stack = changed(stack, [](auto& tensor) { return tensor.to(at::kFloat); });
    op.callBoxed(stack);
    return widens ? changed(stack, [&](auto& tensor) { return tensor.to(narrow); }) : stack;
  }
};

void store(const Tensors& targets, const Tensors& results) {
  for (size_t index = 0; index < targets.size(); index++) {
    const Tensor &target = targets[index], &result = results.at(index);
    TORCH_CHECK(target.sizes() == result.sizes(), "the shape of a result depends on the data");
    if (target.data_ptr() != result.data_ptr()) target.copy_(result);
  }
}

// One call of an operator on a device.
class Launch {
 public:
  Launch(const OperatorHandle& op, int traits, Values arguments, c10::Device device)
      : op(op), traits(traits), arguments(std::move(arguments)), device(device) {
    generator_index = op.schema().argumentIndexWithName("generator");
    if (generator_index) seed = draw_seed(this->arguments[*generator_index], device);
  }

  Values run_now() {
    HostCall call = on_host(same_memory);
    Values computed = call.run(), results = allocate(call, computed);
    store(targets(results), sources(call, computed));
    return results;
  }

  Values run_later(cudaStream_t stream) {
    HostCall rehearsal = on_host(zeros);
    Values shapes;
    try {
      shapes = rehearsal.run();
    } catch (const std::exception&) {
      // Either the arguments are wrong, or the zeros were, as divisors for example.
      drain(stream);
      return run_now();
    }
    Values results = allocate(rehearsal, shapes);
    stop_computing_at_exit();
    enqueue(stream, [call = on_host(same_memory), targets = targets(results)] {
      std::shared_lock lock(computing);
      if (is_exiting) return;
      auto guard = only_kernels();
      at::internal::lazy_init_num_threads();
      try {
        store(targets, sources(call, call.run()));
      } catch (const std::exception& error) {
        die("device-side assert in " + call.op.schema().name() + ": " + error.what());
      }
    });
    return results;
  }

 private:
  OperatorHandle op;
  int traits;
  Values arguments;
  c10::Device device;
  std::optional<int> generator_index;
  uint64_t seed = 0;

  HostCall on_host(Tensor (*replace)(const Tensor&)) const {
    // Kernels notice if two arguments are the same tensor.
    std::unordered_map<const void*, Tensor> known;
    Values values = changed(arguments, [&](const Tensor& tensor) {
      Tensor& twin = known[tensor.unsafeGetTensorImpl()];
      if (!twin.defined()) twin = tensor.is_cuda() ? replace(tensor) : snapshot(tensor);
      return twin;
    });
    for (auto& value : values) {
      if (value.isDevice()) value = c10::Device(at::kCPU);
    }
    if (generator_index) values[*generator_index] = at::detail::createCPUGenerator(seed);
    return {op, traits, values};
  }

  // Returns the device's tensors for what a call has returned, and resizes those given as `out`.
  Values allocate(const HostCall& call, const Values& computed) const {
    Tensors originals = tensors_in(arguments), twins = tensors_in(call.arguments);
    for (size_t index = 0; index < twins.size(); index++) {
      const Tensor &original = originals[index], &twin = twins[index];
      if (original.sizes() == twin.sizes()) continue;
      original.resize_(twin.sizes());
      original.unsafeGetTensorImpl()->set_sizes_and_strides(twin.sizes(), twin.strides());
    }
    return changed(computed, [&](const Tensor& result) {
      for (size_t index = 0; index < twins.size(); index++) {
        if (twins[index].is_same(result)) return originals[index];
      }
      return at::empty_like(result, result.options().device(device));
    });
  }

  // An operator's outputs are what it returns, and the arguments to which it writes.
  static Tensors outputs(const OperatorHandle& op, const Values& arguments, const Values& results) {
    Tensors all = tensors_in(results);
    std::ranges::move(written_tensors(op, arguments), std::back_inserter(all));
    return all;
  }

  static Tensors sources(const HostCall& call, const Values& computed) {
    return outputs(call.op, call.arguments, computed);
  }

  Tensors targets(const Values& results) const {
    Tensors all = outputs(op, arguments, results);
    for (auto& tensor : all) tensor = same_memory(tensor);
    return all;
  }
};

// What the dispatcher calls for the key CUDA.
struct Kernel : c10::OperatorKernel {
  int traits;
  explicit Kernel(int traits) : traits(traits) {}

  void operator()(const OperatorHandle& op, c10::DispatchKeySet, Values* stack) {
    Values arguments(stack->end() - op.schema().arguments().size(), stack->end());
    c10::Device device = device_of(arguments);
    if (auto other = other_device(op, arguments, device)) {
      TORCH_CHECK(traits & (IS_COPY | FOR_EACH), "Expected all tensors to be on the same device, but ",
                  op.schema().name(), " found at least two devices, ", device, " and ", *other);
      // Under this key lies torch's code for all devices: a memcpy, or a loop over the tensors.
      return op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), stack);
    }
    if (traits & FOR_EACH) {
      for (auto& tensor : written_tensors(op, arguments)) tensor.unsafeGetTensorImpl()->bump_version();
    }
    C10_CUDA_KERNEL_LAUNCH_CHECK();
    count(KERNELS);
    c10::cuda::CUDAGuard on_device(device);
    auto guard = only_kernels();
    cudaStream_t stream = c10::cuda::getCurrentCUDAStream();
    bool waits = waits_for_data(arguments);
    if (waits) cudaStreamSynchronize(stream);
    stack->resize(stack->size() - arguments.size());
    Launch launch(op, traits, std::move(arguments), device);
    Values results = waits || may_run_now(stream) ? launch.run_now() : launch.run_later(stream);
    stack->insert(stack->end(), results.begin(), results.end());
  }

  static c10::Device device_of(const Values& arguments) {
    for (auto& tensor : tensors_in(arguments)) {
      if (tensor.is_cuda()) return tensor.device();
    }
    for (auto& value : arguments) {
      if (value.isDevice() && value.toDevice().has_index()) return value.toDevice();
    }
    return {at::kCUDA, c10::cuda::current_device()};
  }

  // A kernel may read scalars and indices from the host, and nothing else.
  std::optional<c10::Device> other_device(const OperatorHandle& op, const Values& arguments,
                                          c10::Device device) const {
    for (size_t index = 0; index < arguments.size(); index++) {
      bool is_index = traits & INDEXES && index == 1;
      bool takes_scalar = !(traits & IS_COPY) && !op.schema().arguments()[index].alias_info();
      for (auto& tensor : tensors_in(arguments[index])) {
        bool is_allowed = tensor.is_cpu() && (is_index || (takes_scalar && tensor.dim() == 0));
        if (tensor.device() != device && !is_allowed) return tensor.device();
      }
    }
    return std::nullopt;
  }

  bool waits_for_data(const Values& arguments) const {
    if (!(traits & INDEXES)) return traits & WAITS_FOR_DATA;
    return std::ranges::any_of(tensors_in(arguments[1]), [](const Tensor& index) {
      return index.is_cpu() || index.scalar_type() == at::kBool || index.scalar_type() == at::kByte;
    });
  }
};

struct Silence : c10::WarningHandler {
  void process(const c10::Warning&) override {}
};

}  // namespace

extern "C" void stand_in_replace_kernel(const char* name, int traits) {
  static auto& library =
      *new torch::Library(torch::Library::IMPL, "aten", c10::DispatchKey::CUDA, __FILE__, __LINE__);
  Silence silence;  // Torch warns that a kernel is overridden.
  c10::WarningUtils::WarningHandlerGuard guard(&silence);
  library.impl(name, torch::CppFunction::makeFromBoxedFunctor(std::make_unique<Kernel>(traits)));
}
