site_name: galampi
site_description: Deep reinforcement learning by gossip between MPI ranks
docs_dir: docs
site_dir: build/site
exclude_docs: |
  *.py
  __pycache__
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
extra_css: [site.css]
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
  - Start:
      - index.md
      - Tutorial: tutorial.md
  - Guides:
      - Train, stop and resume: training.md
      - Your own environment: environments.md
      - Slow and external simulators: simulators.md
      - On a cluster: clusters.md
      - Evaluate and export a policy: evaluation.md
      - Reports and live curves: report.md
      - Troubleshooting: troubleshooting.md
  - Algorithms:
      - Algorithms and hyperparameters: algorithms.md
      - Residual policies: controller.md
      - Extend galampi: extending.md
  - GALA and research on gossip:
      - GALA: gala.md
      - Change the gossip: exchange.md
      - Multi-task and federated learning: tasks.md
  - Benchmarks: benchmarks.md
  - Reference:
      - Settings: reference/settings.md
      - Commands: reference/commands.md
      - Python: reference/python.md
      - File formats: format.md
      - Tables of a run: reference/tables.md
      - Glossary: glossary.md
      - Changelog: changes.md
      - Architecture: architecture.md
      - Contributing: contributing.md
