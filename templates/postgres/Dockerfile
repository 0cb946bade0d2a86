# The members and proxies of a replicated database. BASE is the official PostgreSQL image for Debian, or one built on it.
ARG BASE
FROM ${BASE}
USER root
RUN command -v apt-get >/dev/null || { echo "a replicated database needs an image that is based on Debian" >&2; exit 1; }; \
    apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
        patroni python3-etcd python3-psycopg2 etcd-server haproxy \
    && rm -rf /var/lib/apt/lists/* /var/cache/apt/archives/*.deb
# Debian 12's own Patroni overwrites the leader key unconditionally, which member_patroni.py does not prevent.
RUN dpkg --compare-versions "$(dpkg-query --show patroni | cut -f 2)" ge 4 \
    || { echo "a replicated database needs Patroni 4: use an image that is based on Debian 13" >&2; exit 1; }
COPY *.py server.sh haproxy.cfg /usr/local/lib/nexus-postgres/
RUN chmod -R a+rX /usr/local/lib/nexus-postgres \
    && install /usr/local/lib/nexus-postgres/member_patroni.py /usr/local/bin/patroni
ENV PATRONICTL_CONFIG_FILE=/run/postgresql/patroni.json
