"""Mutual TLS 1.3 from a shared secret: certificates, contexts and the encrypted stream.

Each process issues a short-lived leaf certificate for its own identity key under the authority of its role
(trust/authorities.py), and both sides verify strictly. A listener accepts the authorities of all roles, and a dialer
only that of the nodes. Of the data derived from the secret, only *public* keys and signatures leave the process.

Named credentials share one issuer, because the ssl module must know every issuer in advance. So that proves nothing.
Their certificates also carry a *claim*: the credential's name and grants, and its signature of the leaf's key.

TLS through memory buffers, not `SSLSocket`. One system call moves up to 64 KiB. An `SSLSocket` reads twice and writes
once for each record of 16 KiB. OpenSSL objects are not thread safe before Python 3.13, so one lock per channel guards
TLS and session.

The TLS key is loaded from a file in memory, because the ssl module accepts only paths. conda-forge's Python has no
`os.memfd_create`, so laila calls the C library there. A pipe could block if another thread forked at that moment.
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import os
import re
import socket
import ssl
import weakref
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from laila.errors import AuthenticationFailed, BadConfig
from laila.net.limits import MIB, memory
from laila.net.transport.pollers import forced
from laila.system import libc
from laila.trust import grants
from laila.trust.authorities import Holder, authority_key, issuer_key, named_issuer, public_keys, signed_by
from laila.trust.identity import Identity, node_id
from laila.trust.keyring import Role, role_of
from laila.trust.secret import named_in

if TYPE_CHECKING:
    from laila.codec import Buffer
    from laila.net.wire.frames import Event
    from laila.net.wire.session import Session

LEAF_LIFETIME = datetime.timedelta(days=7)
BACKDATE = datetime.timedelta(hours=1)
"""The largest difference between the clocks of two nodes."""
_CA_FROM = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
_CA_UNTIL = datetime.datetime(2120, 1, 1, tzinfo=datetime.UTC)
_DESCRIPTORS = "/proc/self/fd"
_RECORD = 16 * 1024
"""The most bytes that one TLS record holds."""
BULK_AFTER = 16 * MIB
"""Bytes of large reads and writes after which a stream may let its buffers grow."""
_MEMORY_PER_BULK_STREAM = 64 * MIB
_bulk_streams: weakref.WeakSet[TlsStream] = weakref.WeakSet()
"""The streams whose buffers may grow, to about 700 KiB each."""
_SEND_ROUNDS = 32
"""Number of writes to the socket before the thread turns to other work."""
_CLAIM = "laila-named:"
_CLAIM_SCHEME = b"laila named credential, version 1\0"
_CA_NAME = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "laila peers")])


def _trust_anchor(public: Ed25519PublicKey, signer: Ed25519PrivateKey) -> x509.Certificate:
    """An authority's certificate. Any key may sign it: a trust anchor only carries a name and a key (RFC 5280, 6.1)."""
    return (
        _certificate(_CA_NAME, public, _CA_FROM, _CA_UNTIL, ca=True)
        .serial_number(1)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .sign(signer, None)
    )


@functools.lru_cache(maxsize=64)
def _trust_anchors(secret: str, server: bool) -> str:
    """The authorities that one side accepts, as PEM."""
    signer = authority_key(secret)
    keys = (
        [*public_keys(secret).values(), named_issuer(secret)] if server else [public_keys(secret)[Role.NODE]]
    )
    anchors = (_trust_anchor(Ed25519PublicKey.from_public_bytes(key), signer) for key in keys)
    return "".join(certificate.public_bytes(serialization.Encoding.PEM).decode() for certificate in anchors)


def issue_leaf(identity: Identity, secret: str, now: datetime.datetime | None = None) -> x509.Certificate:
    """A leaf certificate for this node, from the authority of the secret's holder."""
    now = now or datetime.datetime.now(datetime.UTC)
    ca_key = issuer_key(secret)
    public = identity.key.public_key()
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, identity.node_id)])
    leaf = (
        _certificate(name, public, now - BACKDATE, now + LEAF_LIFETIME, ca=False)
        .serial_number(x509.random_serial_number())
        .add_extension(
            x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]),
            critical=False,
        )
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False
        )
    )
    if named := named_in(secret):
        proof = authority_key(secret).sign(_CLAIM_SCHEME + public.public_bytes_raw())
        claim = x509.UniformResourceIdentifier(f"{_CLAIM}{named.text}.{proof.hex()}")
        leaf = leaf.add_extension(x509.SubjectAlternativeName([claim]), critical=False)
    return leaf.sign(ca_key, None)


def _certificate(
    name: x509.Name, key: Ed25519PublicKey, start: datetime.datetime, end: datetime.datetime, *, ca: bool
) -> x509.CertificateBuilder:
    """Begin a certificate that the authority issues: its own with `ca`, else a leaf."""
    usage = x509.KeyUsage(
        digital_signature=not ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=ca,
        crl_sign=ca,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(_CA_NAME)
        .public_key(key)
        .not_valid_before(start)
        .not_valid_after(end)
        .add_extension(x509.BasicConstraints(ca=ca, path_length=0 if ca else None), critical=True)
        .add_extension(usage, critical=True)
    )


def make_context(
    identity: Identity, secret: str, also_accept: Sequence[str] = (), *, server: bool
) -> ssl.SSLContext:
    """Create the TLS context for one side. `also_accept` lists additional secrets to accept during a rotation."""
    leaf = issue_leaf(identity, secret)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # a node is identified by its key, not by its address
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.options |= ssl.OP_NO_COMPRESSION | ssl.OP_NO_TICKET
    if server:
        context.num_tickets = 0
    context.load_verify_locations(
        cadata="".join(_trust_anchors(accepted, server) for accepted in (secret, *also_accept))
    )
    load = _load_from_memory if os.access(_DESCRIPTORS, os.F_OK) and not forced() else _load_encrypted
    load(context, leaf.public_bytes(serialization.Encoding.PEM), identity)
    return context


def _load_from_memory(context: ssl.SSLContext, certificate: bytes, identity: Identity) -> None:
    """Load the key from an in-memory file, since the ssl module accepts only files. No writable disk is needed."""
    with os.fdopen(_memory_file(), "wb", buffering=0) as file:
        file.write(certificate + identity.pem())
        context.load_cert_chain(f"{_DESCRIPTORS}/{file.fileno()}")


def _load_encrypted(context: ssl.SSLContext, certificate: bytes, identity: Identity) -> None:
    """Load the key from a temporary file. Its random password is never on a disk. Raises StorageError."""
    import tempfile

    from laila.system.files.durable_files import reported

    password = os.urandom(32).hex().encode()
    with (
        reported("write a temporary file for TLS (TMPDIR says where)", (ssl.SSLError,)),
        tempfile.NamedTemporaryFile(prefix="laila-") as file,
    ):
        file.write(certificate + identity.pem(password))
        file.flush()
        context.load_cert_chain(file.name, password=password)


def _memory_file() -> int:
    """Return the descriptor of a new file in memory. Raises OSError."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create("laila")
    # conda-forge's Python lacks the function, though the system's C library has it.
    return libc.checked(libc.library().memfd_create(b"laila", 1))  # MFD_CLOEXEC


def peer_identity(der: bytes | None) -> str:
    """The node id for the key in this certificate. Raises AuthenticationFailed without a certificate."""
    if not der:
        raise AuthenticationFailed("the other side presented no certificate")
    public = x509.load_der_x509_certificate(der).public_key()
    if not isinstance(public, Ed25519PublicKey):
        raise AuthenticationFailed("the other side's certificate holds a key that is not an Ed25519 key")
    return node_id(public.public_bytes_raw())


def claimed_credential(der: bytes) -> grants.NamedCredential | None:
    """Return the named credential that a certificate claims, if any. `issued_under` tells whether it is true."""
    claim = _claim_in(x509.load_der_x509_certificate(der))
    return claim and claim[0]


def _claim_in(leaf: x509.Certificate) -> tuple[grants.NamedCredential, bytes] | None:
    try:
        names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        (claim,) = names.get_values_for_type(x509.UniformResourceIdentifier)
        text, _, proof = claim.removeprefix(_CLAIM).rpartition(".")
        return grants.parse(text), bytes.fromhex(proof)
    except (
        x509.ExtensionNotFound,
        x509.DuplicateExtension,
        x509.UnsupportedGeneralNameType,
        ValueError,
        BadConfig,
    ):
        return None


@functools.lru_cache(maxsize=4096)
def issued_under(der: bytes, secret: str, holder: Holder) -> bool:
    """Return whether a holder, with its key from this secret, has signed the certificate itself, or its claim."""
    leaf = x509.load_der_x509_certificate(der)
    if isinstance(holder, Role):
        return signed_by(secret, holder, leaf.signature, leaf.tbs_certificate_bytes)
    claim = _claim_in(leaf)
    public = leaf.public_key()
    if claim is None or not isinstance(public, Ed25519PublicKey):
        return False
    return signed_by(secret, holder, claim[1], _CLAIM_SCHEME + public.public_bytes_raw())


class TlsStream:
    """Encrypts and decrypts between a non-blocking socket and a session, through memory buffers.

    With an SSLSocket, OpenSSL makes two reads per 16 KiB record and one write per record; here one system call moves up
    to 64 KiB. A plain socket can also be polled cheaply, an SSLSocket cannot.

    A memory buffer of OpenSSL never shrinks, so a link that was busy once would keep its size for good. The buffers
    therefore get one record at a time. That makes large transfers a third slower, so a few streams that keep moving
    large values are exempt, as many as the process's memory allows.

    Not thread safe: the link's lock guards it.
    """

    def __init__(self, sock: socket.socket, context: ssl.SSLContext, *, server: bool) -> None:
        self._socket = sock
        self._inbound = ssl.MemoryBIO()
        self._outbound = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._inbound, self._outbound, server_side=server)
        # `read` and `write` of an SSLObject only pass on to this object. Using it saves four calls for each request.
        self._records: Any = getattr(self._tls, "_sslobj", self._tls)
        self._bulk_bytes = 0
        self._is_bulk = False
        self._unsent: bytes | memoryview = b""
        self.established = False
        self.sent = 0

    @property
    def has_output(self) -> bool:
        """Whether there is ciphertext waiting to be written to the socket."""
        return bool(self._unsent or self._outbound.pending)

    def handshake(self, ciphertext: Buffer = b"") -> bool:
        """Continue the handshake with bytes from the socket, and return whether it is complete. Raises ssl.SSLError."""
        self._inbound.write(ciphertext)
        with contextlib.suppress(ssl.SSLWantReadError):
            self._tls.do_handshake()
            self.established = True
        return self.established

    def certificate(self) -> bytes | None:
        """The certificate of the other side, DER encoded."""
        return self._tls.getpeercert(True)

    def binding(self) -> bytes:
        """The dialer's Finished message, which covers the whole handshake. Both sides get the same bytes."""
        finished = self._tls.get_channel_binding("tls-unique")
        assert finished is not None  # the handshake is complete
        return finished

    def decrypt_into(self, session: Session, ciphertext: Buffer = b"") -> list[Event]:
        """Decrypt all complete records into the session, and return its events. Raises ssl.SSLError, ProtocolError."""
        tls = self._records
        events: list[Event] = []
        if len(ciphertext) > _RECORD and not self._may_grow(len(ciphertext)):
            for part in _parts(ciphertext):
                events += self.decrypt_into(session, part)
            return events
        self._inbound.write(ciphertext)
        while True:
            target = session.want()
            try:
                count: int = tls.read(len(target), target)  # given a buffer it counts
            except ssl.SSLWantReadError:
                return events + session.received(0)
            if not count:
                raise ssl.SSLEOFError("closed")
            if count >= _RECORD:
                count = self._fill(target, count)
            events += session.received(count)
            # OpenSSL keeps back a part of a record only when the target was too small for it.
            if not self._inbound.pending and (count < len(target) or not tls.pending()):
                return events

    def _fill(self, target: memoryview, count: int) -> int:
        """Decrypt more records after the `count` bytes in `target`, and return the new count.

        A record holds at most 16 KiB, and handling each one separately took a tenth of the receiver's user-mode time.
        """
        read = self._records.read
        size = len(target)
        try:
            while count < size and (more := read(size - count, target[count:])):
                count += more
        except ssl.SSLWantReadError:
            pass
        return count

    def send(self, session: Session | None = None) -> bool:
        """Write pending TLS and session output to the socket. Return False if some remains. Raises OSError."""
        rounds = _SEND_ROUNDS
        while rounds:
            data = self._unsent
            left = data
            if not left:
                if session is not None and self.established:
                    for piece in session.output():
                        if len(piece) <= _RECORD or self._may_grow(len(piece)):
                            self._records.write(piece)
                        else:
                            data = b"".join([data, *map(self._encrypt, _parts(piece))])
                data = b"".join((data, self._outbound.read())) if data else self._outbound.read()
                if not data:
                    return True
            try:
                count = self._socket.send(data)
            except BlockingIOError:
                count = 0
            self.sent += count
            if count < len(data):
                self._unsent = memoryview(data)[count:]
                return False
            if left:
                self._unsent = b""
            elif session is None or not (session.sending or session.out_bytes):
                return True
            rounds -= 1
        return False

    def _encrypt(self, part: Buffer) -> bytes:
        self._records.write(part)
        return self._outbound.read()

    def _may_grow(self, size: int) -> bool:
        """Count a large read or write, and return whether a buffer may take it at once."""
        if self._is_bulk:
            return True
        self._bulk_bytes += size
        if self._bulk_bytes > BULK_AFTER and len(_bulk_streams) < memory() // _MEMORY_PER_BULK_STREAM:
            _bulk_streams.add(self)
            self._is_bulk = True
        return self._is_bulk


def _parts(data: Buffer) -> list[memoryview]:
    view = memoryview(data)
    return [view[start : start + _RECORD] for start in range(0, len(view), _RECORD)]


_FAILURES = (
    ("clock", "expired|not yet valid", (
        "{}: a certificate is not valid at this time; compare the clocks of both nodes (they may differ by an hour at "
        "most)"
    )),
    ("clock", "bad.certificate", (
        "{} does not accept this node's certificate: it is not valid there at this time; compare the clocks of both "
        "nodes, `date` on each (they may differ by an hour at most)"
    )),
    ("secret", "unknown.ca|certificate verify failed|bad signature", (
        "{} does not share this secret; give both nodes the same secret file"
    )),
    ("no-certificate", "certificate required|did not return a certificate", (
        "{} did not prove that it knows the secret"
    )),
    ("not-tls", "wrong version number|http request|record layer|bad record", (
        "{} does not speak TLS 1.3: is it a laila node?"
    )),
    ("tls-version", "unsupported protocol|protocol version", "{} offers no TLS 1.3"),
)  # fmt: skip
"""Reasons of a failed handshake: a short one for counters, a pattern in OpenSSL's text, and a sentence."""


def explain(error: ssl.SSLError, where: str, own_secret: str = "") -> tuple[str, str]:
    """Explain a failed handshake: a short reason for counters, and a sentence."""
    text = f"{getattr(error, 'verify_message', '') or ''} {error}".lower()
    for reason, pattern, sentence in _FAILURES:
        if not re.search(pattern, text):
            continue
        if reason == "secret" and role_of(own_secret) is not Role.NODE:
            return reason, _unknown_credential(where, own_secret, is_own_cluster="unknown" in text)
        return reason, sentence.format(where)
    return "handshake", f"{where}: the TLS handshake failed ({error.reason or error})"


def _unknown_credential(where: str, credential: str, *, is_own_cluster: bool) -> str:
    """`is_own_cluster` says that this side has accepted the node, and the node has then refused this side."""
    named = named_in(credential)
    if named is not None and is_own_cluster:
        return f"{where} does not know named credentials such as {named.name!r}; upgrade it to laila 0.2.0 or later"
    return (
        f"{where} does not accept {named or 'this credential'}, which is from before a rotation of the secret, or for "
        "another cluster; ask whoever runs the cluster for a current one"
        + (f", which `laila credential show {named.name}` prints" if named else "")
    )
