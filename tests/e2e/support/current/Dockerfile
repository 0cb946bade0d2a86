# The images of tests/e2e/support/current_hosts.py. BASE is a minimal Debian 13.
ARG BASE
FROM $BASE AS host
ARG MIRROR PASSWORD
ENV DEBIAN_FRONTEND=noninteractive
COPY recipe /recipe
RUN sh /recipe/current.sh /recipe "$MIRROR" "$PASSWORD" && rm -r /recipe
CMD ["/usr/local/sbin/nexus-lab-boot"]

FROM host AS operator
RUN apt-get update -qq \
  && apt-get install -y -qq --no-install-recommends pipx git busybox-static docker.io docker-cli docker-buildx \
  && usermod --append --groups docker ops
COPY wheels /wheels
