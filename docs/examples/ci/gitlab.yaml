lab:
  image: python:3.15-trixie
  tags: [docker-socket]
  timeout: 30 minutes
  variables:
    GIT_SUBMODULE_STRATEGY: normal
  script:
    - apt-get update
    - apt-get install --yes --no-install-recommends docker-cli docker-buildx docker-compose
    - pip install './vendor/laila[lab]'
    - laila lab gc
    - pytest tests --lab-evidence=all --junit-xml=junit.xml
  artifacts:
    when: always
    expire_in: 14 days
    paths: [lab-runs]
    reports:
      junit: junit.xml
