// Tells a CPU build of torch that it has one device: CUDA, or MPS if APPLE is defined. The kernels are in kernels.py.
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/detail/MPSHooksInterface.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>

using namespace c10;

#ifdef APPLE
constexpr DeviceType KIND = DeviceType::MPS;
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
static impl::DeviceGuardImplRegistrar guard(KIND, new Guard());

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
#ifdef APPLE
struct MPSHooks : Hooks<MPSHooksInterface> {
  template <typename... Arguments> MPSHooks(Arguments...) {}
  bool hasMPS() const override { return true; }
  bool isOnMacOSorNewer(unsigned, unsigned) const override { return true; }
};
REGISTER_MPS_HOOKS(MPSHooks);
#else
struct CUDAHooks : Hooks<CUDAHooksInterface> {
  CUDAHooks(CUDAHooksArgs) {}
  bool hasCUDA() const override { return true; }
};
REGISTER_CUDA_HOOKS(CUDAHooks);
#endif
}
