"""Emulators return less of TCP_INFO than Linux does."""

import socket

from pyconsul_support.platform.sockets import is_backing_off


class TruncatingSocket(socket.socket):
    def getsockopt(self, level, option, _size):
        return super().getsockopt(level, option, 4)


def test_a_truncated_tcp_info_does_not_count_as_a_backoff():
    with TruncatingSocket() as connection:
        assert not is_backing_off(connection)
