"""Tests that each end of a direct link accepts only the certificate that its node has named."""

import random
import ssl

import pytest

from zray.net.tls import TlsSession, new_context, new_identity

A, B, C, STRANGER = (new_identity(name) for name in ("a", "b", "c", "b"))


def shake_hands(client_context, server_context):
    """Return the sessions of a client that expects B and a server that expects A."""
    dialer = TlsSession(client_context, B.certificate)
    acceptor = TlsSession(server_context, A.certificate)
    for end, other in ((dialer, acceptor), (acceptor, dialer)) * 2:
        other.incoming.write(end.shake_hands())
    assert dialer.is_secured
    assert acceptor.is_secured
    return dialer, acceptor


def client(own=A, peer=B):
    return new_context(own, peer.certificate, is_server=False)


def server(own=B, peer=A):
    return new_context(own, peer.certificate, is_server=True)


def test_two_nodes_that_know_each_other_speak_tls_1_3():
    dialer, acceptor = shake_hands(client(), server())
    ciphertext = dialer.encrypt(b"a secret argument")
    assert b"secret" not in ciphertext
    acceptor.incoming.write(ciphertext)
    assert acceptor.decrypt() == [b"a secret argument"]
    assert acceptor._tls.version() == "TLSv1.3"


@pytest.mark.parametrize("step", [1_000, 16_384, 70_001])
def test_plaintext_arrives_whole_however_the_ciphertext_is_cut(step):
    dialer, acceptor = shake_hands(client(), server())
    plaintext = random.Random(step).randbytes(200_000)
    forth, back = dialer.encrypt(plaintext), acceptor.encrypt(plaintext)
    chunks, target, filled = [], memoryview(bytearray(len(plaintext))), 0
    for at in range(0, len(forth), step):
        acceptor.incoming.write(forth[at : at + step])
        chunks += acceptor.decrypt()
        dialer.incoming.write(back[at : at + step])
        while dialer.has_input:
            filled += dialer.decrypt_into(target[filled : filled + 5_000])
    assert b"".join(chunks) == plaintext == target


def test_a_server_with_the_right_name_and_another_key_is_refused():
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(client(), server(own=STRANGER))


def test_a_client_with_another_key_is_refused():
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(client(own=STRANGER), server())


def test_a_further_trusted_authority_admits_no_other_peer():
    own = client()
    own.load_verify_locations(cadata=C.certificate.decode())
    with pytest.raises(ssl.SSLCertVerificationError, match="not pinned"):
        shake_hands(own, server(own=C))


def test_a_client_without_a_certificate_is_refused():
    anonymous = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anonymous.check_hostname, anonymous.verify_mode = False, ssl.CERT_NONE
    with pytest.raises(ssl.SSLError, match="certificate"):
        shake_hands(anonymous, server())


def test_an_older_version_of_tls_is_refused():
    old = client()
    old.minimum_version = old.maximum_version = ssl.TLSVersion.TLSv1_2
    with pytest.raises(ssl.SSLError):
        shake_hands(old, server())


def test_the_private_key_is_not_in_a_repr():
    assert "PRIVATE" not in repr(A)
