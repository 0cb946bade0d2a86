# Runs the linters of `./inv test` before each commit. Requires .venv, which `./inv` creates.
repos:
  - repo: local
    hooks:
      - id: ruff
        name: ruff
        entry: .venv/bin/python -m ruff check .
        language: system
        pass_filenames: false
        types_or: [python, pyi, toml]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/python -m ruff format --check .
        language: system
        pass_filenames: false
        types_or: [python, pyi, toml]
      - id: mypy
        name: mypy
        entry: .venv/bin/python -m mypy
        language: system
        pass_filenames: false
        types_or: [python, toml]
      - id: shellcheck
        name: shellcheck and the script conventions
        entry: .venv/bin/python -m pytest -q -p no:cacheprovider tests/integration/shell/test_shellcheck.py
        language: system
        pass_filenames: false
        types_or: [shell]
      - id: architecture
        name: import rules and other architecture checks
        entry: .venv/bin/python -m pytest -q -p no:cacheprovider tests/unit/test_architecture.py
        language: system
        pass_filenames: false
        types_or: [python]
