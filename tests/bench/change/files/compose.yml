name: nexus-bench
services:
  site:
    build: .
    environment: {PORT: "8080"}
    ports: ["8099:8080"]
    tmpfs: [/tmp]
    volumes: ["/usr:/usr:ro", "/lib:/lib:ro", "/lib64:/lib64:ro"]
