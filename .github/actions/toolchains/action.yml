name: Toolchains
description: Puts the Python and Node.js on the PATH that .ci/run copies into its Debian root
runs:
  using: composite
  steps:
    # uv's build is self-contained. That of setup-python needs the runner's libraries, which Debian 12 lacks.
    - run: |
        pipx run uv python install # the version in .python-version
        pipx run uv python dir --bin >>"$GITHUB_PATH"
      shell: bash
    - uses: actions/setup-node@v6
      with:
        node-version: 26
        package-manager-cache: false
