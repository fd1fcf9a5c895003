"""A status is read field by field, so that one odd field does not make its component look unresponsive."""

from flashblocks.actors.cluster.status import parse_status


def test_null_unknown_and_differently_typed_fields_keep_their_defaults():
    response = {"component": "conductor", "epoch": None, "number": "0x7", "sealed": 6, "of_a_later_release": 1}
    status = parse_status(response)
    assert (status.component, status.epoch, status.number, status.sealed) == ("conductor", 0, None, 6)
    assert status.raw == response


def test_only_an_object_is_a_status():
    assert parse_status("ok") is None
