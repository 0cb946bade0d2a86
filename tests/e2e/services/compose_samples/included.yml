services:
  store:
    image: example/store
    environment: {A: 1, B: 2}
    networks: [default]
    ports: ["9000:9000"]
    volumes: [data:/data]
volumes:
  data:
