"""An error reaches its caller, whatever text it quotes."""

import base64
import json

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from pyconsul.acl import jwts
from pyconsul.http.errors import error_response
from pyconsul.http.routing import text_response
from pyconsul.net.rpc.framing import encode_pair
from pyconsul.types.errors import ConsulError


@pytest.mark.parametrize("code", [0xD800, 0xDC00, 0xDCFF, 0xDFFF])
def test_a_login_error_with_a_lone_surrogate_can_be_sent(code):
    text = chr(code)
    header = base64.urlsafe_b64encode(json.dumps({"alg": f"é{text}"}).encode())
    key = ec.generate_private_key(ec.SECP256R1()).public_key()
    with pytest.raises(ConsulError) as raised:
        jwts.verify(f"{header.decode().rstrip('=')}.e30.AA", [key], jwts.JwtConfig(), 0)
    expected = "é\ufffd".encode()
    assert expected in error_response(raised.value).body
    assert expected in encode_pair({"Error": str(raised.value)}, {})
    assert expected in str(raised.value).encode()  # for gRPC, the web UI and logs
    assert text_response(400, f"é{text}").body == expected
