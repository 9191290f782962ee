site_name: galampi
site_description: Deep reinforcement learning by gossip between MPI ranks
docs_dir: docs
site_dir: build/site
exclude_docs: |
  film_picture.py
  site.py
  tables.py
  notebook.ipynb
theme:
  name: material
  font: false  # the site needs no other server
  features: [navigation.indexes, navigation.top, navigation.sections, content.code.copy, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Light}
hooks: [docs/site.py]
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            docstring_style: google
            show_root_heading: true
            show_source: false
            members_order: source
            heading_level: 4
markdown_extensions:
  - admonition
  - md_in_html
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences
validation:
  links: {anchors: warn, not_found: warn, unrecognized_links: warn}
  nav: {omitted_files: warn}
nav:
  - Start: index.md
  - Tutorial: tutorial.md
  - Guides:
      - Train, stop and resume: training.md
      - Coming from Stable-Baselines3: stable-baselines3.md
      - Choose and tune a learner: learning.md
      - The replay learner: replay.md
      - The model learner: model.md
      - Start from your controller: controller.md
      - Images: images.md
      - Your own environment: environments.md
      - Slow and external simulators: simulators.md
      - Your own network: networks.md
      - Change the algorithm: algorithm.md
      - Your own learner: own-learner.md
      - Change the gossip: exchange.md
      - Gossip for any torch script: torch.md
      - Several tasks, and federated learning: tasks.md
      - Several players: players.md
      - Size a job: sizing.md
      - On a cluster: clusters.md
      - Reports and watching: report.md
      - Judge a run while it trains: monitoring.md
      - Evaluate a policy: evaluation.md
      - Export: export.md
  - Reference:
      - Glossary: glossary.md
      - Settings: reference/settings.md
      - Commands: reference/commands.md
      - Files of a run: format.md
      - Tables of a run: reference/tables.md
      - Python: reference/python.md
      - Gossip protocol: protocol.md
      - Scaling: scaling.md
      - Speed: speed.md
  - Measurements:
      - GALA: gala.md
      - Gossip or allreduce?: methods.md
      - Other libraries: rivals.md
  - Project:
      - Changelog: changes.md
      - Architecture: architecture.md
      - Contributing: contributing.md
