"""A link between datacenters that can be cut without privileges.

Each server advertises a WAN address that belongs to this relay, as it would behind NAT.
"""

import contextlib
import selectors
import socket
import threading
from functools import partial

RPC, GOSSIP = 8300, 8302


class Wan:
    def __init__(self):
        self.is_cut = False
        self._datacenters = {}
        self._udp = {}
        self._selector = selectors.DefaultSelector()
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def add(self, ip, public_ip, datacenter):
        """Forward the WAN ports of ``public_ip`` to the server at ``ip``."""
        self._datacenters[ip] = datacenter
        self._udp[ip] = socket.socket(type=socket.SOCK_DGRAM)
        self._udp[ip].bind((public_ip, GOSSIP))
        self._on_input(self._udp[ip], self._forward_datagram, ip)
        for port in (RPC, GOSSIP):
            self._on_input(
                socket.create_server((public_ip, port)), self._accept, ip, port
            )

    def close(self):
        self._is_closed = True
        self._thread.join()
        for key in self._selector.get_map().values():
            key.fileobj.close()
        self._selector.close()

    def _on_input(self, source, handler, *arguments):
        call = partial(handler, source, *arguments)
        self._selector.register(source, selectors.EVENT_READ, call)

    def _run(self):
        while not self._is_closed:
            for key, _ in self._selector.select(0.2):
                if key.fileobj.fileno() >= 0:
                    with contextlib.suppress(OSError):
                        key.data()

    def _passes(self, sender, ip):
        return not self.is_cut or self._datacenters.get(sender) == self._datacenters[ip]

    def _forward_datagram(self, source, ip):
        data, (sender, _) = source.recvfrom(65536)
        if sender in self._udp and self._passes(sender, ip):
            self._udp[sender].sendto(data, (ip, GOSSIP))

    def _accept(self, listener, ip, port):
        near, (sender, _) = listener.accept()
        try:
            far = socket.create_connection((ip, port), 5, (sender, 0))
        except OSError:
            near.close()
            return
        for source, target in ((near, far), (far, near)):
            source.settimeout(5)
            source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._on_input(source, self._forward_stream, target, sender, ip)

    def _forward_stream(self, source, target, sender, ip):
        with contextlib.suppress(OSError):
            if (data := source.recv(65536)) and self._passes(sender, ip):
                target.sendall(data)
                return
        for end in (source, target):
            self._selector.unregister(end)
            end.close()
