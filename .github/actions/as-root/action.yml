name: Run tests as root
description: Runs a command as root, which test machines and full disks need, and uploads the results.

inputs:
  command:
    description: The command
    required: true
  results:
    description: The name of the artifact with the results
    required: true

runs:
  using: composite
  steps:
    - uses: actions/setup-python@v6
      with:
        python-version-file: .python-version
    - uses: actions/setup-node@v6
      with:
        node-version: 26
    - shell: bash
      env:
        COMMAND: ${{ inputs.command }}
      # Ubuntu's own Chromium is a snap, which cannot be unpacked, so the tests drive the runner's Chrome.
      run: |
        trap 'sudo chown -R "$USER" .' EXIT
        sudo git config --system --add safe.directory "$PWD"
        sudo env "PATH=$PATH" CI=true "CHROMIUM=$(command -v google-chrome)" bash -c "$COMMAND"
    - if: ${{ !cancelled() }}
      uses: actions/upload-artifact@v6
      with:
        name: ${{ inputs.results }}
        include-hidden-files: true
        path: |
          build/junit
          .exploration
          tests/simulation/regressions.txt
          tests/fuzz/corpus
