# The test adds the directories `common`, with Debian's nginx, Redis and psql, and `database`, with the server of PostgreSQL.
FROM busybox AS base
COPY common /
COPY --chmod=755 sql /bin/
RUN printf '%s\n' root:x:0:0::/:/bin/sh postgres:x:70:70::/data:/bin/sh nobody:x:65534:65534::/:/bin/sh > /etc/passwd && \
    printf '%s\n' root:x:0: postgres:x:70: nogroup:x:65534: > /etc/group && \
    mkdir -p -m 1777 /tmp /var/lib/nginx && ln -s /usr/lib/postgresql/*/bin /postgresql
ENV PATH=/postgresql:/usr/sbin:/usr/bin:/bin

FROM base AS database
COPY database /
COPY --chmod=755 start-database /bin/
RUN mkdir -m 700 /data && chown 70:70 /data
USER postgres
STOPSIGNAL SIGINT
CMD ["start-database"]
