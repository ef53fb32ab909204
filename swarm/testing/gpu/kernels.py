"""The operators of the stand-in device: each one runs the CPU's kernel on the same memory, and is counted."""

import ctypes
import functools
import itertools
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch

from swarm.testing.gpu import graphs, varlen
from swarm.testing.gpu.meter import meter

CPU = torch.device("cpu")
DLPACK_DEVICES = {"cuda": 2, "mps": 8, "xpu": 14}
VIEWS = {"as_strided", "view", "_reshape_alias", "unfold", "view_as_real", "view_as_complex", "is_set_to"}
WAITS = {"_local_scalar_dense", "nonzero", "equal", "masked_select", "_unique2", "unique_consecutive", "bincount"}
"""The host needs a value, or the size of the result"""
ATTENTION = "_scaled_dot_product_flash_attention_for_cpu"
PRODUCTS, TILE = {"mm", "addmm", "addmm_", "bmm", ATTENTION, f"{ATTENTION}_backward"}, 2048
INDEXING = {"index", "_index_put_impl_"}
SPARSE = {*INDEXING, "gather", "scatter_", "index_select", "index_add_", "nll_loss_forward"}
"""They touch only the indexed part of their first operand"""
SINGLE_KERNELS = {"copy_", "convolution", "convolution_backward"}
"""For these operators, torch would choose among kernels of the real device, which cannot run here"""
OVERWRITING = {"copy_", "fill_", "zero_"}

_C: Any = torch._C
_CPU_KEY = _C.DispatchKeySet(_C.DispatchKey.CPU)
_capsule_pointer = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_GetPointer", ctypes.pythonapi)
)
_libraries: list[Any] = []
"""The libraries are kept, since kernels are unregistered when their library is collected"""


def register_aten() -> None:
    """Register the stand-in's kernels with torch. This also replaces every kernel that the build of torch has for the
    real device."""
    key = meter.kind.upper()
    library = _library("aten")
    emulated: dict[str, Callable[..., Any]] = {}
    if meter.kind != "mps":  # Metal has no fused backward
        emulated |= {"_fused_rms_norm": _rms_norm, "_fused_rms_norm_backward": _rms_norm_backward}
    if meter.kind == "cuda":
        emulated |= {"_flash_attention_forward": varlen.forward, "_flash_attention_backward": varlen.backward}
    for full_name in _C._dispatch_get_all_op_names():
        space, _, rest = full_name.partition("::")
        name, _, overload = rest.partition(".")
        if space != "aten" or name in emulated:
            continue
        has_real_kernel = _C._dispatch_has_kernel_for_dispatch_key(full_name, key)
        is_one_kernel = rest in SINGLE_KERNELS or (name.startswith("_foreach_") and meter.kind != "mps")
        is_computed = name != "set_" and (is_one_kernel or _C._dispatch_has_kernel_for_dispatch_key(full_name, "CPU"))
        if is_computed or has_real_kernel:
            operator = getattr(getattr(torch.ops.aten, name), overload or "default")
            library.impl(operator, _kernel(operator, name) if is_computed else _generic(operator), key)
    library.impl("scaled_dot_product_attention", _attention, f"Autograd{key}")
    for name, on_cpu in emulated.items():
        library.impl(name, _kernel(getattr(torch.ops.aten, name).default, name, on_cpu), key)


def register_custom(space: str, names: Sequence[str]) -> None:
    """Run these operators of another library with their kernels for the CPU, each as one launch."""
    library = _library(space)
    for name in names:
        library.impl(name, _kernel(getattr(getattr(torch.ops, space), name).default, name), meter.kind.upper())


def _library(space: str) -> Any:
    _libraries.append(torch.library.Library(space, "IMPL"))  # type: ignore[no-untyped-call]
    return _libraries[-1]


def _generic(operator: Any) -> Callable[..., Any]:
    """For an operator whose kernel for the CPU touches no values itself, such as a view or a composite."""
    return lambda *args, **kwargs: operator.redispatch(_CPU_KEY, *args, **kwargs)


def _kernel(operator: Any, name: str, on_cpu: Callable[..., Any] | None = None) -> Callable[..., Any]:
    """`on_cpu` computes an operator that has no kernel for the CPU."""
    if name in VIEWS:
        return _generic(operator)
    takes_numbers = _C._should_allow_numbers_as_tensors(name)
    wants_tensor = [str(argument.type) == "Tensor" and not takes_numbers for argument in operator._schema.arguments]

    def run(*args: Any, **kwargs: Any) -> Any:
        call = _KernelCall(args)
        with _C._DisableTorchDispatch(), _C.DisableTorchFunction(), _C._AutoDispatchBelowADInplaceOrView():
            lowered = [  # torch unwraps numbers on their way to a Python kernel
                torch.tensor(one) if wanted and isinstance(one, (int, float)) else _map(call.lower, one)
                for one, wanted in zip(args, wants_tensor, strict=False)
            ]
            options = {key: _map(call.lower, value) for key, value in kwargs.items()}
            if call.has_host_operand and name != "copy_" and (name not in INDEXING or args[0].is_cpu):
                raise RuntimeError(
                    f"Expected all tensors to be on the same device, but found {meter.kind}:0 and cpu ({operator})"
                )
            if name.startswith("empty"):
                return call.lift(_allocated(operator(*lowered, **options)))
            waits = _waits(name, args, kwargs)
            if waits:
                meter.count_wait()
            compute = functools.partial(_compute, on_cpu or operator, name)
            if graphs.capturing:
                if waits or call.has_host_operand:
                    raise RuntimeError(f"CUDA error: operation not permitted when stream is capturing ({operator})")
                compute = functools.partial(graphs.capturing[-1].record, compute, in_place=name.endswith("_"))
            with meter.launching():
                result = _map(call.lift, compute(lowered, options))
            meter.count_launch(name, _traffic(name, call.num_bytes, args))
            return result

    return run


def _allocated(values: torch.Tensor) -> torch.Tensor:
    if graphs.capturing:
        graphs.capturing[-1].allocated(values)
    return values


def _compute(operator: Any, name: str, args: list[Any], options: dict[str, Any]) -> Any:
    """The CPU's kernel. Only CUDA's softmax converts between float16 and fp32, and only its `histc` takes integers."""
    if name in ("_softmax", "_log_softmax") and args[2]:
        return operator(args[0].float(), args[1], False, **options)
    if name.endswith("softmax_backward_data") and args[0].dtype != args[3]:
        return operator(*args[:3], args[0].dtype, **options).to(args[3])
    if name == "histc" and not args[0].is_floating_point():
        return operator(args[0].double(), *args[1:], **options).to(args[0].dtype)
    if name == "quantize_blockwise":
        return _quantize_blockwise(*args)
    if name in PRODUCTS and "out" not in options and args[0].itemsize == 2:
        return _in_fp32(operator, name, args, options)
    return operator(*args, **options)


def _quantize_blockwise(values: torch.Tensor, levels: torch.Tensor, block: int) -> tuple[torch.Tensor, torch.Tensor]:
    """bitsandbytes takes the nearest level on CUDA, which may be zero. Its kernel for CPUs looks up a coarser table."""
    blocks = torch.nn.functional.pad(values.flatten().float(), (0, -values.numel() % block)).view(-1, block)
    scales = blocks.abs().amax(1)
    relative = (blocks / scales[:, None]).nan_to_num().flatten()[: values.numel()]
    return torch.bucketize(relative, (levels[1:] + levels[:-1]) / 2).to(torch.uint8).view(values.shape), scales


def _in_fp32(operator: Any, name: str, args: list[Any], options: dict[str, Any]) -> Any:
    """A product of 16-bit operands with sums in fp32, as on tensor cores. Most CPUs have no instructions for 16 bits,
    and would take 30 times as long."""
    if name == "mm":  # in tiles, so that a head of a gigabyte is not copied
        left, right = args
        total = torch.zeros(len(left), right.shape[1])
        for row, column in itertools.product(range(0, len(right), TILE), range(0, right.shape[1], TILE)):
            inner = slice(row, row + TILE)
            outer = slice(column, column + TILE)
            total[:, outer].addmm_(left[:, inner].float(), right[inner, outer].float())
        return total.to(left.dtype)

    def widen(value: Any) -> Any:
        return value.float() if isinstance(value, torch.Tensor) and value.dtype == args[0].dtype else value

    found = operator(*map(widen, args), **{key: widen(value) for key, value in options.items()})
    if name == "addmm_":
        return args[0].copy_(found)
    if name == ATTENTION:
        return found[0].to(args[0].dtype), found[1]  # the second result is always fp32
    return _map(lambda tensor: tensor.to(args[0].dtype), found)


def _traffic(name: str, operand_bytes: int, args: Sequence[Any]) -> int:
    """Bytes that a kernel reads and writes. `operand_bytes` has each operand and result once."""
    first = args[0] if args and isinstance(args[0], (list, tuple)) else args[:1]
    first_bytes: int = sum(one.nbytes for one in first if isinstance(one, torch.Tensor))
    if name in SPARSE:  # about as much of the first operand as the others have
        return 2 * max(0, operand_bytes - first_bytes)
    is_updated = name.endswith("_") and name not in OVERWRITING
    return operand_bytes + first_bytes * is_updated


def _waits(name: str, args: Sequence[Any], kwargs: dict[str, Any]) -> bool:
    if name == "copy_":
        return bool(args[0].is_cpu != args[1].is_cpu and args[2:] != (True,))
    if name in INDEXING:
        return any(index is not None and (index.dtype == torch.bool or index.is_cpu) for index in args[1])
    return name in WAITS or (name == "repeat_interleave" and kwargs.get("output_size") is None)


class _KernelCall:
    """Turns the operands of one call into CPU tensors with the same memory, and its results back."""

    def __init__(self, args: Sequence[Any]) -> None:
        self._args = args
        self._operands: dict[int, tuple[torch.Tensor, torch.Tensor]] = {}
        self.has_host_operand = False
        self.num_bytes = 0

    def lower(self, value: Any) -> Any:
        if isinstance(value, torch.device):
            return CPU
        if not isinstance(value, torch.Tensor):
            return value
        if value.is_cpu:
            self.has_host_operand |= value.dim() > 0
            return value
        alias = _on_host(value) if value.numel() else torch.empty(value.shape, dtype=value.dtype, device=CPU)
        self._operands[id(alias)] = alias, value
        self.num_bytes += min(alias.nbytes, alias.untyped_storage().nbytes())
        return alias

    def lift(self, value: Any) -> Any:
        if not isinstance(value, torch.Tensor) or any(value is one for one in self._args):
            return value
        if id(value) not in self._operands:
            self.num_bytes += value.nbytes
            return _on_device(value)
        _, operand = self._operands[id(value)]
        if value.shape != operand.shape:  # an empty `out` was resized
            operand.data = _on_device(value)
        return operand


def _map(function: Callable[[Any], Any], value: Any) -> Any:
    return type(value)(_map(function, one) for one in value) if type(value) in (list, tuple) else function(value)


def _on_device(values: torch.Tensor) -> torch.Tensor:
    """The same memory as a tensor on the device: a DLPack capsule whose device is overwritten."""
    if meter.kind == "mps" and values.dtype == torch.float64:
        raise TypeError("Cannot convert a MPS Tensor to float64 dtype as the MPS framework doesn't support float64.")
    if meter.kind == "xpu" and not values.numel():  # torch finds an XPU device by the data pointer, which would be null
        return _on_device(values.new_empty(1)).as_strided(values.shape, values.stride())
    storage = values.untyped_storage()
    weakref.finalize(storage, meter.free, meter.allocate(storage.nbytes())).atexit = False
    capsule = _C._to_dlpack(values.detach())
    device = (ctypes.c_int * 2).from_address(_capsule_pointer(capsule, b"dltensor") + ctypes.sizeof(ctypes.c_void_p))
    device[0], device[1] = DLPACK_DEVICES[meter.kind], 0
    result: torch.Tensor = _C._from_dlpack(capsule)
    return result


def _on_host(values: torch.Tensor) -> torch.Tensor:
    storage = values.untyped_storage()
    alias = _C._construct_storage_from_data_pointer(storage.data_ptr(), CPU, storage.nbytes())
    empty = torch.empty(0, dtype=values.dtype, device=CPU)
    return empty.set_(alias, values.storage_offset(), values.shape, values.stride())


def _rms_norm(
    values: torch.Tensor, shape: Sequence[int], weight: torch.Tensor | None, epsilon: float | None
) -> tuple[torch.Tensor, torch.Tensor]:
    squares = values.float().square().mean(tuple(range(-len(shape), 0)), keepdim=True)
    scale = torch.rsqrt(squares + (torch.finfo(torch.float32).eps if epsilon is None else epsilon))
    return (values * scale * (1 if weight is None else weight)).to(values.dtype), scale


def _rms_norm_backward(
    gradient: torch.Tensor,
    values: torch.Tensor,
    shape: Sequence[int],
    scale: torch.Tensor,
    weight: torch.Tensor | None,
    wanted: Sequence[bool],
) -> tuple[torch.Tensor, torch.Tensor | None]:
    normalized = values * scale
    weighted = gradient.float() * (1 if weight is None else weight)
    along = (weighted * normalized).mean(tuple(range(-len(shape), 0)), keepdim=True)
    of_weight = (gradient * normalized).sum_to_size(*shape).to(values.dtype) if wanted[1] else None
    return ((weighted - normalized * along) * scale).to(values.dtype), of_weight


def _attention(
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    attn_mask: torch.Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    *,
    scale: float | None = None,
    enable_gqa: bool = False,
) -> Any:
    """Fused where the real device has a fused backward. Metal has none, and on CUDA only flash attention takes grouped
    keys. The fused kernel here leaves out dropout."""
    if attn_mask is not None and attn_mask.dtype == torch.bool:
        attn_mask = torch.zeros_like(attn_mask, dtype=query.dtype).masked_fill_(~attn_mask, -torch.inf)
    if attn_mask is not None and attn_mask.dtype != query.dtype:
        raise RuntimeError("invalid dtype for bias - should match query's dtype")
    has_flash = meter.capability >= 8 and query.dtype != torch.float32 and attn_mask is None
    if meter.kind == "mps" or (key.shape[-3] != query.shape[-3] and not has_flash):
        with torch.autocast(meter.kind, enabled=False):
            return torch.ops.aten._scaled_dot_product_attention_math(
                query, key, value, attn_mask, dropout_p, is_causal, scale=scale, enable_gqa=enable_gqa
            )[0]
    return torch.ops.aten._scaled_dot_product_flash_attention_for_cpu(
        query, key, value, 0.0, is_causal, attn_mask=attn_mask, scale=scale
    )[0]
