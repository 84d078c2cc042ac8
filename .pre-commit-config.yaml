# The fast checks of ./tools/test, before each commit. Enable them with `pre-commit install`.
# The hooks run the tools of .venv (./tools/setup --no-containers), so their versions are those of constraints.txt.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: lint
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types: [python]
      - id: ruff-format
        name: formatting
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types: [python]
      - id: javascript
        name: JavaScript
        entry: .venv/bin/python tools/lib/lint-javascript
        language: system
        files: ^laila/.*\.([cm]?js|html)$
        pass_filenames: false
      - id: mypy
        name: types
        entry: .venv/bin/mypy
        language: system
        files: ^(laila/|pyproject\.toml$)
        pass_filenames: false
      - id: import-contracts
        name: import contracts
        entry: .venv/bin/lint-imports
        language: system
        files: ^(laila/|pyproject\.toml$)
        pass_filenames: false
