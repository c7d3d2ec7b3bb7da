# The README's commands on Linux, macOS and Windows, each in the shell that people have there, the checkers,
# and all tests.
name: tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: ${{ matrix.system }}, Python ${{ matrix.python }}
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-latest, macos-latest, windows-latest]
        python: ["3.14", "3.15"]
        include:
          - system: ubuntu-latest
            shell: bash
          - system: macos-latest
            shell: zsh -e {0}
          - system: windows-latest
            shell: powershell
    defaults:
      run:
        shell: ${{ matrix.shell }}
    # One command in each step, because PowerShell reports only the status of the last.
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: pip install -c constraints.txt .
      - run: manyhands compare
      - run: pip install -c constraints.txt ".[test]"
      - run: pytest -n 2

  check:
    name: checkers and all tests
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Install
        run: pip install -c constraints.txt -e ".[dev]"
      - name: Lint
        run: ruff check .
      - name: Check the formatting
        run: ruff format --check .
      - name: Check the layers
        run: lint-imports
      - name: Check the types
        run: mypy src/manyhands tests/utils/config/typed_words.py
      - name: Run all tests
        run: pytest -n auto --dist loadfile -m "slow or not slow" --require-libraries
