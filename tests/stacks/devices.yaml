# Keys that are meant for one machine: they become a name, a note of the plan, and a label.
services:
  app:
    image: ${IMAGE}
    command: sleep 100000
    container_name: app
    expose: ["8080"]
    cpu_shares: 512
    environment: { THEME: "${THEME:-light}" }
