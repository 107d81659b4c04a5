"""Tests that each end of a direct link accepts only the certificate that its node has named."""

import ssl

import pytest

from zray.net.tls import new_context, new_identity

A, B, C, STRANGER = (new_identity(name) for name in ("a", "b", "c", "b"))


def shake_hands(client_context, server_context):
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = client_context.context.wrap_bio(to_client, to_server)
    server = server_context.context.wrap_bio(to_server, to_client, server_side=True)
    for context, end in ((client_context, client), (server_context, server)) * 2:
        context.shake_hands(end)
    client.write(b"a secret argument")
    ciphertext = to_server.read()
    assert b"secret" not in ciphertext
    to_server.write(ciphertext)
    assert server.read() == b"a secret argument"
    return server.version()


def client(own=A, peer=B):
    return new_context(own, peer.certificate, is_server=False)


def server(own=B, peer=A):
    return new_context(own, peer.certificate, is_server=True)


def test_two_nodes_that_know_each_other_speak_tls_1_3():
    assert shake_hands(client(), server()) == "TLSv1.3"


def test_a_server_with_the_right_name_and_another_key_is_refused():
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(client(), server(own=STRANGER))


def test_a_client_with_another_key_is_refused():
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(client(own=STRANGER), server())


def test_a_further_trusted_authority_admits_no_other_peer():
    own = client()
    own.context.load_verify_locations(cadata=C.certificate.decode())
    with pytest.raises(ssl.SSLCertVerificationError, match="not pinned"):
        shake_hands(own, server(own=C))


def test_a_client_without_a_certificate_is_refused():
    anonymous = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anonymous.check_hostname, anonymous.verify_mode = False, ssl.CERT_NONE
    with pytest.raises(ssl.SSLError, match="certificate"):
        shake_hands(client()._replace(context=anonymous), server())


def test_an_older_version_of_tls_is_refused():
    old = client()
    old.context.minimum_version = old.context.maximum_version = ssl.TLSVersion.TLSv1_2
    with pytest.raises(ssl.SSLError):
        shake_hands(old, server())


def test_the_private_key_is_not_in_a_repr():
    assert "PRIVATE" not in repr(A)
