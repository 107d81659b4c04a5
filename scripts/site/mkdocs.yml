# The manual as a site: scripts/docs --site. hooks.py takes the navigation from docs/README.md.
site_name: zray
docs_dir: ../../docs
site_dir: ../../build/site
hooks: [hooks.py]
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
exclude_docs: __pycache__/
not_in_nav: |
  /internals/benchmarks/
  /examples/**/*.*.md
  /LICENSE.md
theme:
  name: readthedocs
  highlightjs: false # Pygments highlights instead, so the site loads nothing from other hosts.
extra_css: [site.css]
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
