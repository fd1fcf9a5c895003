"""The endpoints of the cluster that the tests of the live page display."""

from tests.support.endpoints import DEFAULTS
from tests.support.ports import CLOSED_ADDRESS

ENDPOINTS = DEFAULTS | {
    "stream": [f"ws://{CLOSED_ADDRESS}/ws"],
    "accounts": [{"address": "0x01", "private_key": "0xsecret"}],
    "jwt_secret": "/data/jwt.hex",
}
