# Syntax that two parsers could read differently. These services are never started.
include: [included.yml]

x-defaults: &defaults
  image: example/app:${TAG:-1}
  user: "1000:1000"
  networks: [Front.End]

services:
  web:
    <<: *defaults
    command: serve --title "two words" 'it''s' a\ b --price=5$$ ${FLAGS:--v -q}
    env_file: variables.txt
    environment:
      OVERRIDDEN: here
      NESTED: ${UNSET:-${TAG:-none}}
      IF_UNSET: ${EMPTY-default}
      IF_EMPTY: ${EMPTY:-default}
      IF_SET: ${TAG:+set}
      BARE: $TAG/x
      ESCAPED: $${TAG}
      WORD: yes
      BOOLEAN: True
      DECIMAL: 1.10
      OCTAL: 022
      HEX: 0x10
      GROUPED: 1_000
      QUOTED: "022"
      TIME: 12:30
      TAG:
    ports:
      - 2222:22
      - ${BIND:-127.0.0.1}:6000-6003:7000-7003/udp
      - {target: 81, published: "8081", host_ip: 127.0.0.2}
    healthcheck:
      test: LANG=C probe "$$HOME" || exit 1
    mem_limit: 1g
    sysctls: [net.core.somaxconn=1024]

  worker:
    extends: {file: included.yml, service: store}
    environment: [B=3, C=a=b]
    networks: [Front.End]
    ports: !reset []
    volumes: [{type: volume, source: data, target: /more, read_only: true}]

  debug:
    <<: *defaults
    profiles: [debug]
    networks: [front-end]
    entrypoint: sh -c
    command: ["echo a; echo b"]

  agent:
    image: example/agent
    network_mode: host

networks:
  Front.End:
  front-end: {internal: "${INTERNAL:-true}"}
