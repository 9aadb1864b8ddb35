"""Stands in for the name server: a Service has the addresses of its ready endpoints."""

from __future__ import annotations

import socket
import struct
import threading

from .control import Object


class NameServer:
    def __init__(self, address: str) -> None:
        self._known: dict[str, list[str]] = {}
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind((address, 53))
        threading.Thread(target=self._serve, daemon=True).start()

    def learn(self, slices: list[Object]) -> None:
        known: dict[str, list[str]] = {}
        for one in slices:
            service = one["metadata"]["labels"]["kubernetes.io/service-name"]
            name = f"{service}.{one['metadata']['namespace']}.svc.cluster.local"
            for endpoint in one.get("endpoints") or []:
                if endpoint["conditions"]["ready"]:
                    known.setdefault(name, []).extend(endpoint["addresses"])
        self._known = known

    def _serve(self) -> None:
        while True:
            query, asker = self._socket.recvfrom(1500)
            self._socket.sendto(self._answer(query), asker)

    def _answer(self, query: bytes) -> bytes:
        labels, at = [], 12
        while query[at]:
            labels.append(query[at + 1 : at + 1 + query[at]].decode())
            at += 1 + query[at]
        addresses = self._known.get(".".join(labels), [])
        wants_ipv4 = query[at + 1 : at + 3] == b"\0\1"
        head = struct.pack("!HHHIH", 0xC00C, 1, 1, 5, 4)
        records = [head + socket.inet_aton(address) for address in addresses if wants_ipv4]
        counts = struct.pack("!5H", 0x8180 if addresses else 0x8183, 1, len(records), 0, 0)
        return query[:2] + counts + query[12 : at + 5] + b"".join(records)
