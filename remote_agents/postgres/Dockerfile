# The members and proxies of a replicated database. BASE is the official PostgreSQL image for Debian, or one built on it.
ARG BASE
FROM ${BASE}
USER root
# The official image also has the PostgreSQL project's packages, with a Patroni that is newer than the tested one.
RUN command -v apt-get >/dev/null || { echo "a replicated database needs an image that is based on Debian" >&2; exit 1; }; \
    printf 'Package: patroni python3-*\nPin: release o=Debian\nPin-Priority: 990\n' >/etc/apt/preferences.d/nexus \
    && apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
        patroni python3-etcd python3-psycopg2 etcd-server haproxy \
    && rm -rf /var/lib/apt/lists/* /var/cache/apt/archives/*.deb
COPY *.py server.sh backup.sh haproxy.cfg /usr/local/lib/nexus-postgres/
RUN chmod -R a+rX /usr/local/lib/nexus-postgres \
    && install /usr/local/lib/nexus-postgres/member_patroni.py /usr/local/bin/patroni
# member_patroni.py relies on Patroni's internals. It has no effect on Debian 12's Patroni 3, for example.
RUN ETCD_UNSUPPORTED_ARCH=arm64 etcd --data-dir=/tmp/etcd --logger=zap --log-level=error & \
    timeout 300 /usr/bin/python3 -B /usr/local/lib/nexus-postgres/check_patroni.py && kill -KILL $! && rm -rf /tmp/etcd \
    || { echo "this Patroni failed the check against stale leaders: use an image that is based on Debian 13" >&2; exit 1; }
ENV PATRONICTL_CONFIG_FILE=/run/postgresql/patroni.json
# Each database has its own image, so that one of its own members builds it.
ARG DATABASE
