"""Files that a user may mistake for a history, each with the start of the message about it."""

import gzip

OTHER_FILES = {
    "empty.jsonl": (b"", "the file is empty"),
    "blank.jsonl": (b"\xef\xbb\xbf\r\n", "the file is empty"),
    "cut.jsonl": (b'{"type":"began","at":9', "the file is truncated in line 1"),
    "cut.jsonl.gz": (gzip.compress(b"{}\n" * 100, mtime=0)[:-12], "corrupt gzip data"),
    "picture.png": (b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR", "the file is binary"),
    "drills.tar": (b"kill.history.jsonl" + bytes(494), "the file is binary"),
    "drills.zip": (b"PK\x03\x04\x14\0\0\0\x08\0\xff", "the file is a zip archive"),
    "report.html": (b"<!doctype html>\n<title>Drills</title>\n", "the file is HTML"),
    "kill.result.json": (b'{\n  "drill": "kill"\n}\n', "the file is a JSON document"),
    "report.json": (b'[{"drill":"kill"}]', "the file is a JSON document"),
    "log.jsonl": (b'{"event":"started"}', "line 1 is JSON, but not an event"),
    "markup.jsonl": (b'{"type":"<b>x"}\n', "line 1 is JSON, but not an event of a history: Invalid value '<b>x'"),
    "notes.txt": (b"\nkill the leader\n", "line 2 is not JSON"),
}
