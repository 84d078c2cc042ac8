"""AMQP 0-9-1, with RabbitMQ's publisher confirms. A call is a method on a channel, or a delivery.

A publish fails by a negative confirmation. If it must not take effect, the broker gets it with a routing key that leads
nowhere, because both ends count the messages of a channel.
"""

from __future__ import annotations

import struct
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

from pamqp import commands, frame

from ..calls import Outcome, Protocol, Write
from .base import (
    REPLY,
    REQUEST,
    Observer,
    OpenCall,
    Reader,
    UnreadableError,
    template,
)

_PREFACE = 8
_HEADER = struct.Struct(">BHI")
_METHOD = 1
_CONTENT_HEADER = 2
_BODY = 3
_FRAME_END = 0xCE
_SETUP = ("Connection.", "Channel.", "Confirm.", "Basic.Qos")
_WITH_CONTENT = ("Basic.Publish", "Basic.Deliver", "Basic.GetOk", "Basic.Return")
_NOWHERE = commands.Basic.Publish(routing_key="laila-lab.refused")


@dataclass
class _Channel:
    published: int | None = None
    """The number of messages since confirms were turned on."""
    unconfirmed: dict[int, OpenCall] = field(default_factory=dict)
    awaited: tuple[OpenCall, list[str]] | None = None
    """A synchronous method, and the names of its replies."""
    content: dict[str, OpenCall | None] = field(default_factory=dict)
    left: dict[str, int] = field(default_factory=dict)
    """By side, the call whose message is being sent, and the bytes that remain of its body."""


def _call_of(method: Any) -> OpenCall:
    subject = (
        getattr(method, "queue", "") or getattr(method, "routing_key", "") or getattr(method, "exchange", "")
    )
    subject = template("*" if subject.startswith("amq.gen") else subject)
    return OpenCall(
        f"{method.name.lower()} {subject}".strip(),
        verb=method.name.upper(),
        subject=subject,
        write=Write.SUBMISSION if method.name == "Basic.Publish" else Write.NONE,
        pushed=method.name == "Basic.Deliver",
    )


class AmqpReader(Reader):
    protocol = Protocol.AMQP

    def __init__(self, observer: Observer) -> None:
        super().__init__(observer)
        self._has_preface = False
        self._channels: dict[int, _Channel] = defaultdict(_Channel)

    def _read_request(self, unread: bytearray) -> bool:
        if self._has_preface:
            return self._read(REQUEST, unread)
        self._has_preface = len(unread) >= _PREFACE
        if self._has_preface:
            self._pass(REQUEST, _PREFACE)
        return self._has_preface

    def _read_reply(self, unread: bytearray) -> bool:
        return self._read(REPLY, unread)

    def _read(self, side: str, unread: bytearray) -> bool:
        if len(unread) < _HEADER.size:
            return False
        kind, number, size = _HEADER.unpack_from(unread)
        if not 0 < kind <= 8:
            raise UnreadableError("not a frame")
        if len(unread) < (length := _HEADER.size + size + 1):
            return False
        if unread[length - 1] != _FRAME_END:
            raise UnreadableError("not a frame")
        if number and kind == _METHOD:
            method = frame.unmarshal(bytes(unread[:length]))[2]
            (self._client_method if side == REQUEST else self._server_method)(number, method, length)
        elif number and kind in (_CONTENT_HEADER, _BODY):
            channel = self._channels[number]
            announced = int.from_bytes(unread[11:19], "big")
            channel.left[side] = announced if kind == _CONTENT_HEADER else channel.left[side] - size
            self._pass(side, length, call := channel.content[side])
            if not channel.left[side] and call not in channel.unconfirmed.values():
                self._complete(call)
        else:
            self._pass(side, length)
        return True

    def _client_method(self, number: int, method: Any, length: int) -> None:
        channel = self._channels[number]
        if method.name == "Channel.Open":
            self._channels[number] = _Channel()
        elif method.name == "Confirm.Select":
            channel.published = channel.published or 0
        if method.name.startswith(_SETUP):
            self._pass(REQUEST, length)
            return
        call = _call_of(method)
        if method.name == "Basic.Publish" and channel.published is not None:
            channel.published += 1
            channel.unconfirmed[channel.published] = call
            call.failable = (REQUEST, REPLY)
        self._announce(call)
        if call.fails_at == REQUEST:
            self._replace(REQUEST, length, frame.marshal(_NOWHERE, number), call)
        else:
            self._pass(REQUEST, length, call)
        if method.name in _WITH_CONTENT:
            channel.content[REQUEST] = call
        elif method.valid_responses and not getattr(method, "nowait", False):
            channel.awaited = call, method.valid_responses
        else:
            self._complete(call)

    def _server_method(self, number: int, method: Any, length: int) -> None:
        channel = self._channels[number]
        call = None
        if method.name in ("Basic.Ack", "Basic.Nack"):
            self._confirm(number, method, length)
            return
        if method.name == "Basic.Deliver":
            self._announce(call := _call_of(method))
        elif channel.awaited is not None and method.name in (*channel.awaited[1], "Channel.Close"):
            call = channel.awaited[0]
            channel.awaited = None
            call.status = method.name.lower()
            call.empty = method.name == "Basic.GetEmpty"
            call.outcome = Outcome.REJECTED if method.name == "Channel.Close" else Outcome.OK
        self._pass(REPLY, length, call)
        if method.name in _WITH_CONTENT:
            channel.content[REPLY] = call
        else:
            self._complete(call)

    def _complete(self, call: OpenCall | None) -> None:
        """End a call that has its reply, or needs none."""
        if call is not None and call.outcome is Outcome.NO_REPLY:
            call.outcome = Outcome.OK
        self._end(call)

    def _confirm(self, number: int, method: Any, length: int) -> None:
        """Handle a publisher confirm.

        One confirmation may stand for several messages. It is split if any of them is to fail.
        """
        unconfirmed = self._channels[number].unconfirmed
        last = method.delivery_tag
        tags = [tag for tag in unconfirmed if tag == last or (method.multiple and (tag < last or not last))]
        calls = {tag: unconfirmed.pop(tag) for tag in tags}
        if not any(call.fails_at for call in calls.values()):
            self._pass(REPLY, length, next(iter(calls.values()), None))
        else:
            self._replace(REPLY, length)
            for tag, call in calls.items():
                kind = commands.Basic.Nack if call.fails_at else type(method)
                self._observer.forward(REPLY, frame.marshal(kind(tag), number), call)
        for call in calls.values():
            call.outcome = Outcome.UNAVAILABLE if call.fails_at or method.name == "Basic.Nack" else Outcome.OK
            self._end(call, "basic.nack" if call.fails_at else method.name.lower())
