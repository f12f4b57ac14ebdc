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
  - Tutorial: learn/tutorial.md
  - Installation: learn/install.md
  - Guarantees: reference/guarantees.md
  - Comparison: learn/comparison.md
  - Durable actors:
      - Classes and calls: guides/actors/classes.md
      - Long calls: guides/actors/long-calls.md
      - Batch jobs: guides/actors/jobs.md
      - Named limits: guides/actors/limits.md
      - Examples: learn/examples.md
      - State and steps: guides/actors/state.md
      - Testing: guides/actors/testing.md
      - Databases, Ray tasks and notebooks: guides/actors/embedding.md
      - From Ray actors: guides/actors/from-ray.md
      - Workers and handlers: guides/actors/handlers.md
      - Listing, rebuilding and forgetting: guides/actors/lifecycle.md
      - Agents: guides/actors/agents.md
  - Messages:
      - Python client: guides/messages/client.md
      - Following a pattern: guides/messages/following.md
      - Atomic batches: guides/messages/batches.md
      - Retention: guides/messages/retention.md
  - Without Python:
      - HTTP gateway: guides/web/gateway.md
      - JavaScript client: guides/web/javascript.md
      - Build a messenger: guides/web/messenger.md
  - Operating:
      - Operations: operate/operations.md
      - Setting up a cluster: operate/cluster.md
      - Kubernetes: operate/kubernetes.md
      - Backups: operate/backups.md
      - Recovery: operate/recovery.md
      - Upgrading: operate/upgrading.md
      - Exports and Ray Data: operate/exports.md
      - Importing: operate/importing.md
      - Console: operate/console.md
      - Monitoring: operate/monitoring.md
      - Security: operate/security.md
      - Benchmarks and sizing: reference/benchmarks.md
  - Reference:
      - Client: reference/python/client.md
      - SyncClient: reference/python/sync-client.md
      - App and Context: reference/python/app.md
      - Calls to actors: reference/python/calls.md
      - launch, datasets and imports: reference/python/cluster.md
      - Agent adapters: reference/python/agents.md
      - HTTP API: reference/http.md
      - Gateway: reference/python/gateway.md
      - Testing: reference/python/testing.md
      - Command line: reference/cli.md
      - Errors: reference/errors.md
      - Settings: reference/settings.md
      - Environment variables: reference/environment.md
      - Formats: internals/formats.md
      - Glossary: reference/glossary.md
  - Project:
      - Architecture: architecture.md
      - Design decisions: internals/decisions.md
      - Contributing: contributing.md
      - Reporting a vulnerability: reporting.md
      - Changelog: changelog.md
