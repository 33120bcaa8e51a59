# docker build -f contrib/docker/Dockerfile -t pyconsul .
# See docs/how-to/operate/docker.md.
# The base image must have apt-get, and Python 3.14 or later with venv.
# Debian 13 (trixie) has OpenSSL 3.5. TLS handshakes are slow with Debian 12's 3.0.
ARG BASE_IMAGE=python:3.15-slim-trixie

FROM $BASE_IMAGE AS build
WORKDIR /src
# Copy only the package sources, so that .git, .venv and test data stay out of the image.
COPY pyproject.toml LICENSE ./
COPY server server
COPY client client
COPY support support
COPY tools tools
COPY docs docs
# With SOURCE_DATE_EPOCH, Python validates the bytecode by a hash of its source.
# A copy between images can change the modification times, which would invalidate it.
RUN python3 -m venv /opt/pyconsul \
    && SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(date +%s)} \
        /opt/pyconsul/bin/pip install --no-cache-dir '.[mesh,backup]' \
    && ln -s pyconsul /opt/pyconsul/bin/consul

FROM $BASE_IMAGE
# Health checks and scripts that were written for Consul's image use these programs.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates curl jq \
    && rm -rf /var/lib/apt/lists/* /var/cache/apt/archives/*.deb
# Python's images have no bytecode for the standard library. Compiling it at each start
# would more than double the CPU time that an agent needs to start.
RUN python3 -m compileall -qf --invalidation-mode checked-hash -x '/(test|tests|site-packages)/' \
    "$(python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')"
# /pyconsul is where earlier builds of this image kept its files.
# HashiCorp's Helm chart runs /bin/consul, and its test writes to the working directory.
# /var/lib/pyconsul is the data_dir that `pyconsul secure-init` configures.
RUN groupadd --gid 1000 pyconsul \
    && useradd --uid 1000 --gid 1000 --no-create-home --shell /usr/sbin/nologin pyconsul \
    && install -d -o pyconsul -g pyconsul -m 0700 /consul/data /pyconsul/data \
    && install -d -o pyconsul -g pyconsul -m 0755 /consul/config /pyconsul/config \
    && ln -s /consul/data /var/lib/pyconsul \
    && ln -s /opt/pyconsul/bin/consul /bin/consul \
    && ln -s /tmp/members.txt /members.txt
COPY --from=build /opt/pyconsul /opt/pyconsul
COPY contrib/docker/entrypoint.sh /usr/local/bin/docker-entrypoint.sh
ENV PATH=/opt/pyconsul/bin:$PATH PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1
USER 1000:1000
VOLUME /consul/data /pyconsul/data
# Server RPC, LAN gossip, WAN gossip, HTTP and DNS
EXPOSE 8300 8301/tcp 8301/udp 8302/tcp 8302/udp 8500 8600/tcp 8600/udp
# This command needs no ACL token. It succeeds if the agent can reach a server.
HEALTHCHECK --interval=10s --timeout=5s --start-period=10s \
    CMD ["pyconsul", "catalog", "datacenters"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["docker-entrypoint.sh"]
CMD ["agent", "-dev", "-client=0.0.0.0"]
