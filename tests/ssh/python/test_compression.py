"""The Zstandard stream that carries the files of a Python environment."""

import os

import pytest

from arignote.ssh.python import receiver, upload


@pytest.mark.parametrize("packet_bytes", [7, 1 << 20])
@pytest.mark.parametrize("most", [1000, 1 << 20])
def test_each_chunk_can_be_read_before_the_next_is_sent(monkeypatch, packet_bytes, most):
    sent = bytearray()

    def read_packet(_):
        assert sent, "the receiver would wait forever"
        packet = bytes(sent[:packet_bytes])
        del sent[:packet_bytes]
        return packet

    monkeypatch.setattr(receiver, "_read", read_packet)
    compress, read = upload._compressor(1), receiver._decompressing()
    for chunk in (bytes(1 << 20), os.urandom(3000), b"a", os.urandom(10**5).hex().encode()):
        sent += compress(bytearray(chunk))
        arrived = bytearray()
        while len(arrived) < len(chunk):
            arrived += read(min(most, len(chunk) - len(arrived)))
        assert arrived == chunk
