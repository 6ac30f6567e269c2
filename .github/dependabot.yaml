version: 2
updates:
  - package-ecosystem: cargo
    directories: [/, /tests/fuzz]
    schedule:
      interval: weekly
    groups:
      compatible:
        update-types: [minor, patch]
    # Cargo.toml says why these stay.
    ignore:
      - dependency-name: bincode
      - dependency-name: chitchat
      - dependency-name: idna_adapter
  - package-ecosystem: github-actions
    directories: [/, /.github/actions/setup]
    schedule:
      interval: monthly
    groups:
      actions:
        patterns: ["*"]
