version: 2
updates:
  - package-ecosystem: cargo
    directory: /
    schedule:
      interval: weekly
    groups:
      compatible:
        update-types: [minor, patch]
        # The simulation pins undocumented behaviour of openraft, so its updates are reviewed alone.
        exclude-patterns: [openraft]
    ignore:
      # The data directory depends on the exact version of sled.
      - dependency-name: sled
      # Cargo.toml explains why these two keep their versions.
      - dependency-name: idna_adapter
      - dependency-name: rand_core

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly

  - package-ecosystem: pip
    directories: [/examples/chat, /tests/acceptance/openapi, /tests/acceptance/schemathesis]
    schedule:
      interval: monthly
    groups:
      python:
        patterns: ["*"]
