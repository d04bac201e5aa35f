# The application of `make demo KEEP=1`, and of the tests of the dashboard. All services run the small image `whoami`.
services:
  web:
    image: whoami
    depends_on: [api]
    environment: {RELEASE: "${RELEASE:-2.4.0}"}
    configs: [site]
    deploy:
      replicas: 3
      labels: {skep.http: shop.test, skep.http.tls: "false"}
      resources: {limits: {cpus: "0.1", memory: 16M}}
      update_config: {monitor: 1s}
  api:
    image: whoami
    depends_on: [db, cache]
    secrets: [db_password]
    ports: ["8080:80"]
    deploy:
      replicas: 2
      labels: {skep.http: api.shop.test}
  db:
    image: whoami
    volumes: [data:/data]
    secrets: [db_password]
  cache:
    image: whoami
  worker:
    image: whoami
    command: client http://db/ --interval 2s
    depends_on: [db]
  clients:
    image: whoami
    command: client http://shop.test/ --interval 300ms
    depends_on: [web]
    extra_hosts: ["shop.test:192.168.77.1"]
volumes:
  data:
configs:
  site: {content: "title = Shop"}
secrets:
  db_password: {content: only-a-demonstration}
