// Tells torch that it has one device: AS_CUDA, AS_XPU or AS_MPS. The kernels are in kernels.py.
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/detail/MPSHooksInterface.h>
#include <ATen/detail/XPUHooksInterface.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>

using namespace c10;

#if defined(AS_MPS)
constexpr DeviceType KIND = DeviceType::MPS;
#elif defined(AS_XPU)
constexpr DeviceType KIND = DeviceType::XPU;
#else
constexpr DeviceType KIND = DeviceType::CUDA;
#endif

struct Guard : impl::NoOpDeviceGuardImpl<KIND> {
  static Device device() { return Device(KIND, 0); }
  static Stream stream() { return Stream(Stream::DEFAULT, device()); }
  Device exchangeDevice(Device) const override { return device(); }
  Device getDevice() const override { return device(); }
  Stream getStream(Device) const noexcept override { return stream(); }
  Stream getDefaultStream(Device) const override { return stream(); }
  Stream exchangeStream(Stream) const noexcept override { return stream(); }
  void record(void**, const Stream&, const DeviceIndex, const EventFlag) const override {}
  void block(void*, const Stream&) const override {}
  bool queryEvent(void*) const override { return true; }
};

// Called after torch is imported, since its CUDA build registers a guard of its own.
extern "C" void install_guard() {
  impl::device_guard_impl_registry[static_cast<size_t>(DeviceType::CUDA)] = nullptr;
  impl::device_guard_impl_registry[static_cast<size_t>(KIND)] = new Guard();
}

template <typename Interface>
struct Hooks : Interface {
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  DeviceIndex deviceCount() const override { return 1; }
  DeviceIndex getCurrentDevice() const override { return 0; }
  Allocator* getPinnedMemoryAllocator() const override { return GetCPUAllocator(); }
};

namespace at {
#if defined(AS_MPS)
struct MPSHooks : Hooks<MPSHooksInterface> {
  template <typename... Arguments> MPSHooks(Arguments...) {}
  bool hasMPS() const override { return true; }
  bool isOnMacOSorNewer(unsigned, unsigned) const override { return true; }
};
REGISTER_MPS_HOOKS(MPSHooks);
#elif defined(AS_XPU)
struct XPUHooks : Hooks<XPUHooksInterface> {
  template <typename... Arguments> XPUHooks(Arguments...) {}
  bool hasXPU() const override { return true; }
  Device getDeviceFromPtr(void*) const override { return Guard::device(); }
};
REGISTER_XPU_HOOKS(XPUHooks);
#else
struct CUDAHooks : Hooks<CUDAHooksInterface> {
  CUDAHooks(CUDAHooksArgs) {}
  bool hasCUDA() const override { return true; }
};
// With the usual priority, the hooks of the CUDA build could not be registered, which ends the process.
C10_REGISTER_CLASS_WITH_PRIORITY(CUDAHooksRegistry, CUDAHooks, REGISTRY_FALLBACK, CUDAHooks);
#endif

// torch keeps the hooks that it finds first, so it never uses those of its CUDA build.
static const auto& first_cuda_hooks = detail::getCUDAHooks();
}
