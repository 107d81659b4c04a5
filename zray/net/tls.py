"""The TLS 1.3 identities and sessions of direct links.

Each node makes a self-signed certificate, which lives only in memory and ends with the node. Nodes
exchange those over their authenticated peer link. Each end of a direct link then trusts only the
certificate of the other end's node, which is certificate pinning.
"""

import contextlib
import datetime
import os
import ssl
from collections.abc import Callable, Generator

from zray.protocol.rows import TlsIdentity

_RECORD_BYTES = 16 * 1024
"""The most plaintext in a TLS record, and thus in one read of the TLS library."""


def new_identity(name: str) -> TlsIdentity:
    """Return a new key and its certificate. Raises ImportError without `cryptography`."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    certificate = x509.CertificateBuilder(
        issuer_name=subject,
        subject_name=subject,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        # The clocks of two hosts need not agree, and membership decides how long the key counts.
        not_valid_before=datetime.datetime(1970, 1, 1),
        not_valid_after=datetime.datetime(9999, 12, 31),
    ).sign(key, hashes.SHA256())
    pem = serialization.Encoding.PEM
    private = key.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return TlsIdentity(certificate.public_bytes(pem), private)


def new_context(own: TlsIdentity, peer_certificate: bytes, *, is_server: bool) -> ssl.SSLContext:
    """Return the context for one end of a link. Raises OSError, which includes ssl.SSLError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    if is_server:
        context.num_tickets = 0
    context.load_verify_locations(cadata=peer_certificate.decode("ascii", "ignore"))
    with _readable_at(own.certificate) as certificate, _readable_at(own.key) as key:
        context.load_cert_chain(certificate, key)
    return context


@contextlib.contextmanager
def _readable_at(data: bytes) -> Generator[str]:
    """Yield the path of a pipe with these bytes, because the ssl module loads keys only by path."""
    reader, writer = os.pipe()
    try:
        try:
            os.write(writer, data)
        finally:
            os.close(writer)
        yield f"/proc/self/fd/{reader}"
    finally:
        os.close(reader)


class TlsSession:
    """One end of a TLS connection, without I/O. Its methods raise ssl.SSLError.

    TLS runs on memory buffers, so that a message of many records costs only one system call.
    """

    def __init__(self, context: ssl.SSLContext, peer_certificate: bytes) -> None:
        self.incoming = ssl.MemoryBIO()
        """The owner writes the received bytes here."""
        self.is_secured = False
        self._outgoing = ssl.MemoryBIO()
        self._pinned = ssl.PEM_cert_to_DER_cert(peer_certificate.decode("ascii", "ignore"))
        is_server = context.protocol == ssl.PROTOCOL_TLS_SERVER
        self._tls = context.wrap_bio(self.incoming, self._outgoing, server_side=is_server)

    def shake_hands(self) -> bytes:
        """Continue the handshake, and return the bytes to send."""
        with contextlib.suppress(ssl.SSLWantReadError):
            self._tls.do_handshake()
            # A library such as truststore makes every context trust the system's CAs.
            if self._tls.getpeercert(binary_form=True) != self._pinned:
                raise ssl.SSLCertVerificationError(
                    ssl.SSL_ERROR_SSL, "the certificate is not pinned"
                )
            self.is_secured = True
        return self._outgoing.read()

    def encrypt(self, data: bytes | memoryview) -> bytes:
        self._tls.write(data)  # A memory buffer accepts all of it.
        return self._outgoing.read()

    def decrypt(self) -> list[bytes]:
        """Return the plaintext of the complete records."""
        chunks: list[bytes] = []
        try:
            while self.incoming.pending:
                chunks.append(self._tls.read(_RECORD_BYTES))
                if not chunks[-1]:
                    raise ssl.SSLEOFError(ssl.SSL_ERROR_EOF, "the peer has ended TLS")
        except ssl.SSLWantReadError:
            pass  # The library keeps the start of the next record.
        return chunks

    @property
    def has_input(self) -> bool:
        return bool(self.incoming.pending or self._tls.pending())

    def decrypt_into(self, space: memoryview) -> int:
        """Fill the space as far as the complete records reach, and return the number of bytes."""
        # With a buffer, read() returns a count. The stubs know only the form without one.
        read: Callable[..., int] = self._tls.read  # type: ignore[assignment]
        filled = 0
        with contextlib.suppress(ssl.SSLWantReadError):
            while filled < len(space):
                count = read(_RECORD_BYTES, space[filled:])
                if not count:
                    raise ssl.SSLEOFError(ssl.SSL_ERROR_EOF, "the peer has ended TLS")
                filled += count
        return filled
