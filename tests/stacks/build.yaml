# An image that is built from the project's files, and runs on all nodes.
services:
  app:
    build: { context: parts, args: [IMAGE, THEME] }
    command: sleep 100000
    deploy: { mode: global }
