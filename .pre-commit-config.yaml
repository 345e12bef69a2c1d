# The hooks use the ruff that `make setup` installs, so constraints.txt is its only pin.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        files: &files '\.(py|ipynb|md)$|^scripts/'
        require_serial: true
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        files: *files
        require_serial: true
