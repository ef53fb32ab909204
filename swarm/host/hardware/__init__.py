"""The device, memory, disk and power of this machine."""
