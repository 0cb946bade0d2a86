# The lab has no registry, so compose.yml mounts the host's Python instead of using a base image.
FROM scratch
COPY lib /site/lib
COPY app /site/app
CMD ["/usr/bin/python3", "/site/app/serve.py"]
