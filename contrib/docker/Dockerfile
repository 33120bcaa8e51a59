# docker build -f contrib/docker/Dockerfile -t pyconsul .
# docker run -p 8500:8500 pyconsul                        # runs agent -dev
# docker run -v pyconsul:/pyconsul/data -v ./etc:/pyconsul/config:ro pyconsul \
#     agent -config-dir=/pyconsul/config -data-dir=/pyconsul/data
# The agent runs as UID 1000. Named volumes get the right owner automatically. Create a
# host directory with: install -d -o 1000 -g 1000 -m 0700 /srv/pyconsul
FROM python:3.12-slim AS build
WORKDIR /src
# Copy only the package sources, so that .git, .venv and test data stay out of the image.
COPY pyproject.toml README.md LICENSE ./
COPY server server
COPY client client
COPY tools tools
RUN python -m venv /opt/pyconsul && /opt/pyconsul/bin/pip install --no-cache-dir '.[mesh]'

FROM python:3.12-slim
RUN groupadd --gid 1000 pyconsul \
    && useradd --uid 1000 --gid 1000 --no-create-home --shell /usr/sbin/nologin pyconsul \
    && install -d -o pyconsul -g pyconsul -m 0700 /pyconsul/data \
    && install -d -o pyconsul -g pyconsul -m 0755 /pyconsul/config
COPY --from=build /opt/pyconsul /opt/pyconsul
ENV PATH=/opt/pyconsul/bin:$PATH PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1
USER pyconsul
VOLUME /pyconsul/data
# Server RPC, LAN gossip, WAN gossip, HTTP and DNS
EXPOSE 8300 8301/tcp 8301/udp 8302/tcp 8302/udp 8500 8600/tcp 8600/udp
# The container is healthy if the agent responds and can list the Raft peers.
HEALTHCHECK --interval=10s --timeout=5s --start-period=10s \
    CMD ["pyconsul", "operator", "raft", "list-peers", "-stale"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["pyconsul"]
CMD ["agent", "-dev", "-client=0.0.0.0"]
