"""The codec between stages on the device."""

from tests.gpu.support import check_activation_codec


def test_device_and_cpu_read_each_others_activations():
    check_activation_codec("cuda")
