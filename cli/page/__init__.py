"""The live page: a browser view of the running cluster, with fault injection controls and a block explorer.

`flashblocks.page` holds the event log, and this package the server. The browser code in `static/` needs no build step;
its three libraries are vendored with their licences. `make picture` updates the screenshot in the manual.
"""
