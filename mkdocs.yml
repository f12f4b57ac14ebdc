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
  features: [content.code.copy, navigation.tabs, navigation.sections, navigation.footer, search.highlight]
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
  - Learn:
      - All pages: index.md
      - Overview: overview.md
      - Installation: learn/install.md
      - Tutorial: learn/tutorial.md
      - Concepts: learn/concepts.md
      - Examples: learn/examples.md
      - Comparison: learn/comparison.md
  - Guides:
      - Messages:
          - Sending and reading: guides/messages/client.md
          - Starting a system: guides/messages/launching.md
          - Following a pattern: guides/messages/following.md
          - Keep a read model: guides/messages/read-models.md
          - Batches and conditional writes: guides/messages/batches.md
          - Editing and deleting: guides/messages/deleting.md
          - Retention: guides/messages/retention.md
          - Ray Data: guides/messages/ray-data.md
      - Writing actors:
          - Actor classes: guides/actors/classes.md
          - Calling an actor: guides/actors/calling.md
          - State: guides/actors/state.md
          - Values: guides/actors/values.md
          - Steps: guides/actors/steps.md
          - Calls between actors: guides/actors/children.md
          - Errors and retries: guides/actors/errors.md
          - Schedules: guides/actors/schedules.md
          - Testing: guides/actors/testing.md
      - Long calls and jobs:
          - Long calls and signals: guides/actors/long-calls.md
          - Stopping a call: guides/actors/stopping.md
          - Rate and concurrency limits: guides/actors/limits.md
          - Batch jobs: guides/actors/jobs.md
          - Agents: guides/actors/agents.md
      - Actors in your program:
          - Embedding and logging: guides/actors/embedding.md
          - Ray tasks and Ray actors: guides/actors/ray-tasks.md
          - Workers: guides/actors/workers.md
          - Changing the code: guides/actors/changing-code.md
          - List, rebuild and forget: guides/actors/lifecycle.md
          - Handlers: guides/actors/handlers.md
      - The web:
          - HTTP gateway: guides/web/gateway.md
          - Authenticating users: guides/web/authentication.md
          - Calling actors over HTTP: guides/web/calling-actors.md
          - JavaScript client: guides/web/javascript.md
          - Rooms and unread counts: guides/web/rooms.md
          - Build a messenger: guides/web/messenger.md
          - Running gateways: guides/web/deploying.md
  - Operate:
      - Deploying:
          - Everyday commands: operate/operations.md
          - Your own Ray: operate/ray.md
          - Setting up a cluster: operate/cluster.md
          - Several machines: operate/machines.md
          - Kubernetes: operate/kubernetes.md
          - Stores on Redis: operate/redis.md
          - Security: operate/security.md
          - Tokens and rights: operate/tokens.md
          - Sizing and benchmarks: operate/benchmarking.md
      - Operating:
          - Console: operate/console.md
          - Monitoring: operate/monitoring.md
          - Troubleshooting: operate/troubleshooting.md
          - Stuck and failed calls: operate/hung-actors.md
          - Disks: operate/disks.md
          - Growing a system: operate/growth.md
          - Upgrading: operate/upgrading.md
      - Data:
          - Backups and restoring: operate/backups.md
          - Recovery: operate/recovery.md
          - Exports: operate/exports.md
          - Importing: operate/importing.md
          - Moving to a new system: operate/moving.md
  - Reference:
      - Guarantees: reference/guarantees.md
      - Glossary: reference/glossary.md
      - Benchmarks: reference/benchmarks.md
      - Command line: reference/cli.md
      - JSON output: reference/json.md
      - Errors: reference/errors.md
      - Problems and alerts: reference/problems.md
      - Settings: reference/settings.md
      - Environment variables: reference/environment.md
      - HTTP API: reference/http.md
      - Python API:
          - Clients: reference/python/client.md
          - App and Context: reference/python/app.md
          - Calls to actors: reference/python/calls.md
          - launch, datasets, imports and Gateway: reference/python/cluster.md
          - Agent adapters: reference/python/agents.md
          - Testing: reference/python/testing.md
  - Internals:
      - Architecture: architecture.md
      - Design decisions: internals/decisions.md
      - Internal terms: internals/terms.md
      - Formats: internals/formats.md
      - Kinds of stored data: internals/stored-data.md
      - Benchmark methods: internals/benchmark-methods.md
  - Project:
      - Contributing: contributing.md
      - Reporting a vulnerability: reporting.md
      - Changelog: changelog.md
