rules:
  unpinned-uses:
    config:
      policies:
        "*": ref-pin # major version tags; the comment at the top of tests.yml explains why
