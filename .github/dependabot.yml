version: 2

updates:
  # go.mod requires the lowest versions that work and have no advisory, so Go modules get only security updates. Those
  # must be enabled in the repository's settings. Before you merge one, tidy every module, and check that no go
  # directive has changed and that modernc.org/libc has exactly the version that modernc.org/sqlite requires.
  - package-ecosystem: gomod
    directories: ["/", "/contrib/*", "/bench", "/examples", "/tests/compat", "/tests/gen", "/tests/stores", "/tests/system"]
    schedule:
      interval: weekly
    open-pull-requests-limit: 0 # The limit does not apply to security updates.
    groups:
      security: # The other modules build with the root's requirements, so they must change together.
        applies-to: security-updates
        patterns: ["*"]

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    groups:
      actions:
        patterns: ["*"]
