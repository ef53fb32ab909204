"""Keeps the import of a model's code from downloading native kernels, which no pinned version covers."""

from __future__ import annotations

from transformers.utils import import_utils


def forbid_kernel_probes() -> None:
    """With CUDA, some families find out on import whether the hub has flash attention by loading it from there.
    transformers has no setting against that. A script that asks for such a kernel still gets it."""
    vars(import_utils)["is_flash_attn_kernel_fallback_available"] = lambda fa_version: False
