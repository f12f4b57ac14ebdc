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
      - Overview: index.md
      - Tutorial: learn/tutorial.md
      - Concepts: learn/concepts.md
      - Examples: learn/examples.md
      - Installation: learn/install.md
      - Comparison: learn/comparison.md
  - Guides:
      - Writing actors:
          - Actor classes: guides/actors/classes.md
          - Calling an actor: guides/actors/calling.md
          - State: guides/actors/state.md
          - Steps: guides/actors/steps.md
          - Errors and retries: guides/actors/errors.md
          - Calls between actors: guides/actors/children.md
          - Schedules: guides/actors/schedules.md
          - Resources: guides/actors/resources.md
          - Logging and print: guides/actors/logging.md
          - Testing: guides/actors/testing.md
          - Testing crashes: guides/actors/testing-crashes.md
      - Long calls and jobs:
          - Long calls: guides/actors/long-calls.md
          - Signals and approvals: guides/actors/signals.md
          - Stopping a call: guides/actors/stopping.md
          - Rate and concurrency limits: guides/actors/limits.md
          - Batch jobs: guides/actors/jobs.md
          - Agents: guides/actors/agents.md
          - Agents' threads: guides/actors/agent-threads.md
      - Actors in your program:
          - Embedding: guides/actors/embedding.md
          - Databases: guides/actors/databases.md
          - Models and large data: guides/actors/large-values.md
          - Ray tasks: guides/actors/ray-tasks.md
          - From Ray actors: guides/actors/from-ray.md
          - Running workers: guides/actors/workers.md
          - Changing the code: guides/actors/changing-code.md
          - Listing and forgetting: guides/actors/lifecycle.md
          - Handlers: guides/actors/handlers.md
      - Messages:
          - Sending and reading: guides/messages/client.md
          - Starting a system: guides/messages/launching.md
          - Following a pattern: guides/messages/following.md
          - Atomic batches: guides/messages/batches.md
          - Conditional writes: guides/messages/conditional-writes.md
          - Editing and deleting: guides/messages/deleting.md
          - Retention: guides/messages/retention.md
          - Ray Data: guides/messages/ray-data.md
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
          - Running as a service: operate/service.md
          - Your own Ray: operate/ray.md
          - Setting up a cluster: operate/cluster.md
          - Several machines: operate/machines.md
          - Kubernetes: operate/kubernetes.md
          - Stores on Redis: operate/redis.md
          - Security: operate/security.md
          - Tokens: operate/tokens.md
          - Running benchmarks: operate/benchmarking.md
          - Sizing: operate/sizing.md
      - Operating:
          - Console: operate/console.md
          - Monitoring: operate/monitoring.md
          - Tracing: operate/tracing.md
          - Troubleshooting: operate/troubleshooting.md
          - Hung and parked actors: operate/hung-actors.md
          - Disks: operate/disks.md
          - Growing a system: operate/growth.md
          - Moving to another Ray: operate/moving.md
          - Upgrading: operate/upgrading.md
      - Data:
          - Backups: operate/backups.md
          - Restoring: operate/restoring.md
          - Recovery: operate/recovery.md
          - Exports: operate/exports.md
          - Importing: operate/importing.md
  - Reference:
      - Guarantees: reference/guarantees.md
      - Glossary: reference/glossary.md
      - Benchmarks: reference/benchmarks.md
      - Command line: reference/cli.md
      - Errors: reference/errors.md
      - Settings: reference/settings.md
      - Environment variables: reference/environment.md
      - HTTP API: reference/http.md
      - Python API:
          - Client: reference/python/client.md
          - SyncClient: reference/python/sync-client.md
          - App and Context: reference/python/app.md
          - Calls to actors: reference/python/calls.md
          - launch, datasets and imports: reference/python/cluster.md
          - Agent adapters: reference/python/agents.md
          - Gateway: reference/python/gateway.md
          - Testing: reference/python/testing.md
      - Rules of actors:
          - Classes: reference/actors/classes.md
          - Calls: reference/actors/calls.md
          - Failed calls: reference/actors/errors.md
          - Steps and replay: reference/actors/replay.md
          - States: reference/actors/state.md
          - Values: reference/actors/values.md
          - Schedules: reference/actors/schedules.md
          - Long calls: reference/actors/long-calls.md
          - Stopping: reference/actors/stopping.md
          - Named limits: reference/actors/limits.md
          - Workers: reference/actors/workers.md
          - Handlers: reference/actors/handlers.md
          - Listing and forgetting: reference/actors/lifecycle.md
          - Agents: reference/actors/agents.md
          - The test system: reference/actors/testing.md
      - Rules of messages:
          - Sending: reference/messages/sending.md
          - Reading: reference/messages/reading.md
          - Pattern readers: reference/messages/patterns.md
          - Batches: reference/messages/batches.md
          - Edits and deletions: reference/messages/deletion.md
          - Retention: reference/messages/retention.md
      - Rules of the gateway:
          - Sessions: reference/web/sessions.md
          - Actor calls: reference/web/actor-calls.md
          - A member's rooms: reference/web/rooms.md
          - Access and limits: reference/web/access.md
          - The server: reference/web/server.md
          - JavaScript API: reference/web/javascript.md
          - The chat page: reference/web/chat-page.md
      - Rules of operation:
          - Commands: reference/operations/commands.md
          - Nodes: reference/operations/nodes.md
          - Placement: reference/operations/placement.md
          - Growth: reference/operations/growth.md
          - Disks: reference/operations/disks.md
          - Hung and sleeping calls: reference/operations/hung-actors.md
          - Commands for failed calls: reference/operations/failed-calls.md
          - Problems and alerts: reference/operations/problems.md
          - Metrics: reference/operations/metrics.md
          - The console: reference/operations/console.md
          - Rights: reference/operations/rights.md
          - Kinds of stored data: reference/operations/stored-data.md
          - Backups: reference/operations/backups.md
          - Exports and datasets: reference/operations/exports.md
          - Imports: reference/operations/imports.md
  - Internals:
      - Architecture: architecture.md
      - Design decisions: internals/decisions.md
      - Formats: internals/formats.md
      - Benchmark methods: internals/benchmark-methods.md
  - Project:
      - Contributing: contributing.md
      - Reporting a vulnerability: reporting.md
      - Changelog: changelog.md
