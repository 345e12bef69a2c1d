"""Messages between processes."""

from __future__ import annotations

import fcntl
import os
import resource
import socket
import tempfile

import pytest

from arignote.base.channel import MAX_BYTES, channel_pair, fits, readable, receive, send


def test_messages_sent_before_the_other_end_closed_can_be_read() -> None:
    ours, theirs = channel_pair()
    with ours:
        send(ours, {"never": "read"})
        send(theirs, {"last": "message"})
        theirs.close()
        assert receive(ours) == ({"last": "message"}, [])
        assert receive(ours) is None


def test_open_files_are_passed_on() -> None:
    ours, theirs = channel_pair()
    with ours, theirs, tempfile.TemporaryFile() as shared:
        send(ours, {"number": 3}, (shared.fileno(),))
        message, (file,) = receive(theirs) or ({}, [0])
        assert message == {"number": 3}
        assert os.fstat(file).st_ino == os.fstat(shared.fileno()).st_ino
        os.close(file)


def test_file_numbers_above_1023() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= hard < 1200:
        pytest.skip(f"this process may have {hard} files open")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 1200), hard))
    ours, theirs = channel_pair()
    high = socket.socket(fileno=fcntl.fcntl(theirs, fcntl.F_DUPFD_CLOEXEC, 1100))
    try:
        with ours, theirs, high:
            assert readable([ours, high], 0.0) == []
            send(ours, {"number": 3})
            assert readable([ours, high], 20.0) == [high]
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_the_longest_message_arrives_whole() -> None:
    longest = {"x": "y" * (MAX_BYTES - len('{"x": ""}'))}
    assert fits(longest)
    assert not fits({"x": longest["x"] + "y"})
    ours, theirs = channel_pair()
    with ours, theirs:
        send(ours, longest)
        assert receive(theirs) == (longest, [])
