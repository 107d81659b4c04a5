"""The TLS 1.3 identities and contexts of direct links.

Each node makes a self-signed certificate, which lives only in memory and ends with the node. Nodes
exchange those over their authenticated peer link. Each end of a direct link then trusts only the
certificate of the other end's node, which is certificate pinning.
"""

from __future__ import annotations

import contextlib
import datetime
import os
import ssl
from collections.abc import Generator
from typing import NamedTuple

from zray.protocol.rows import TlsIdentity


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


class PinnedContext(NamedTuple):
    """The TLS settings for one end of a link."""

    context: ssl.SSLContext
    peer_certificate: bytes
    """In DER format."""

    def shake_hands(self, tls: ssl.SSLObject) -> bool:
        """Continue the handshake, and return whether it is complete. Raises ssl.SSLError."""
        try:
            tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        # A library such as truststore makes every context of the process trust the system's CAs.
        if tls.getpeercert(binary_form=True) != self.peer_certificate:
            raise ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, "the certificate is not pinned")
        return True


def new_context(own: TlsIdentity, peer_certificate: bytes, *, is_server: bool) -> PinnedContext:
    """Return the context for one end of a link. Raises OSError, which includes ssl.SSLError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    if is_server:
        context.num_tickets = 0
    pem = peer_certificate.decode("ascii", "ignore")
    context.load_verify_locations(cadata=pem)
    with _readable_at(own.certificate) as certificate, _readable_at(own.key) as key:
        context.load_cert_chain(certificate, key)
    return PinnedContext(context, ssl.PEM_cert_to_DER_cert(pem))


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
