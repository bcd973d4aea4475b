version: 2

updates:
  # Before you merge an update, tidy every module, and check that the root's modernc.org/libc has exactly the version that
  # modernc.org/sqlite requires.
  - package-ecosystem: gomod
    directories: ["/", "/contrib/*", "/bench", "/examples", "/tests/compat", "/tests/gen", "/tests/stores", "/tests/system"]
    schedule:
      interval: weekly
    groups:
      modules: # The other modules build with the root's requirements, so they must change together.
        patterns: ["*"]

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    groups:
      actions:
        patterns: ["*"]
