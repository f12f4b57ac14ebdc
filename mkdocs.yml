# The manual's site. `make docs` builds it into site/, and `.venv/bin/mkdocs serve` previews it.
site_name: trilogue
site_description: A replicated message log with durable actors, on Ray
use_directory_urls: false
exclude_docs: |
  *.py
  __pycache__/
hooks: [docs/hook.py]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

# The pages load nothing from other hosts. Web fonts, `repo_url`, Mermaid and the `offline` plugin would each change that.
theme:
  name: material
  font: false
  features: [content.code.copy, navigation.sections, navigation.footer, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: material/weather-night, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: material/weather-sunny, name: Switch to light mode }
extra_css: [style.css]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }  # The same anchors as on GitHub.

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          options:
            docstring_section_style: list
            filters: ["!^_"]
            group_by_category: false
            inherited_members: true
            line_length: 88
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_if_no_docstring: true
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

nav:
  - Overview: index.md
  - Tutorial: tutorial.md
  - Installation: install.md
  - Guarantees: guarantees.md
  - Comparison: comparison.md
  - Durable actors:
      - Classes and calls: actors.md
      - Long calls: long-calls.md
      - Batch jobs: jobs.md
      - Named limits: limits.md
      - Examples: examples.md
      - State and steps: state.md
      - Testing: testing.md
      - Databases, Ray tasks and notebooks: embedding.md
      - From Ray actors: from-ray.md
      - Workers and handlers: handlers.md
      - Listing, rebuilding and forgetting: lifecycle.md
      - Agents: agents.md
  - Messages:
      - Python client: guide.md
      - Following a pattern: following.md
      - Atomic batches: batches.md
      - Retention: retention.md
  - Without Python:
      - HTTP gateway: http.md
      - JavaScript client: javascript.md
      - Build a messenger: messenger.md
  - Operating:
      - Operations: operations.md
      - Setting up a cluster: cluster.md
      - Kubernetes: kubernetes.md
      - Backups: backups.md
      - Recovery: recovery.md
      - Upgrading: upgrading.md
      - Exports and Ray Data: exports.md
      - Importing: importing.md
      - Console: console.md
      - Monitoring: watching.md
      - Security: security.md
      - Benchmarks and sizing: benchmarks.md
  - Reference:
      - Client: reference/client.md
      - SyncClient: reference/sync-client.md
      - App and Context: reference/app.md
      - Calls to actors: reference/calls.md
      - launch, datasets and imports: reference/cluster.md
      - Agent adapters: reference/agents.md
      - HTTP API: reference/http.md
      - Gateway: reference/gateway.md
      - Testing: reference/testing.md
      - Command line: reference/cli.md
      - Errors: reference/errors.md
      - Settings: reference/settings.md
      - Environment variables: reference/environment.md
      - Formats: formats.md
      - Glossary: glossary.md
  - Project:
      - Architecture: architecture.md
      - Design decisions: decisions.md
      - Contributing: contributing.md
      - Reporting a vulnerability: reporting.md
      - Changelog: changelog.md
