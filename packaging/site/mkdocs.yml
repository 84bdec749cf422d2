# The settings of Zensical, which reads the format of MkDocs. `build` adds the navigation, which it reads from docs/README.md.
site_name: Regent
site_description: A message broker for ordered events and parallel jobs, in PostgreSQL
use_directory_urls: false

theme:
  name: material
  variant: classic
  font: false
  icon:
    logo: material/crown
  features: [navigation.tabs, navigation.indexes, navigation.footer, search.highlight, content.code.copy, content.tabs.link]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: material/weather-night, name: Use the dark theme }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: material/weather-sunny, name: Use the light theme }
extra_css: [site.css]

markdown_extensions:
  - toc:
      permalink: true
      toc_depth: 3
      # The same anchors as on GitHub, so that a link works in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
  - pymdownx.highlight
  - pymdownx.superfences:
      # A page with a diagram loads Mermaid from its CDN. The site needs nothing else from other servers.
      custom_fences:
        - { name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format "" }
  - pymdownx.tabbed:
      alternate_style: true
