# A region for an application's tests (docs/start/testing.md): docker compose --file deploy/compose.yaml up --wait
#
# Other services reach it at http://kms:7803, and the host at http://localhost:7803. Nothing outlives the container.

services:
  kms:
    build:
      context: ..
      dockerfile: deploy/Containerfile
    command:
      - dev
      - --dir=/tmp/region
      - --nodes=1
      - --listen=0.0.0.0
      - --port-base=7801
      - --seed-file=/seed.toml
      - --access-key-id=AKIATESTROOTTESTROOT
      - --secret-access-key=not-a-secret-only-for-tests
    volumes:
      - ./seed.toml:/seed.toml:ro
    ports:
      - 127.0.0.1:7803:7803
    healthcheck:
      # The file appears once the region serves and the seed has been applied.
      test: [CMD, test, -f, /tmp/region/endpoints.json]
      interval: 1s
      start_period: 30s
