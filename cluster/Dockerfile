# One image for nodes, gateways and the CLI. Build it with `make image`.
#
# Behind a corporate proxy, pass the pip configuration and CA bundle as build secrets, which stay out of the image:
#   make image ARGS="--secret id=pip,src=/etc/pip.conf --secret id=ca,src=/etc/ssl/certs/ca-certificates.crt"
ARG BASE=docker.io/library/python:3.14-slim-trixie

FROM ${BASE} AS build
WORKDIR /src
COPY pyproject.toml README.md LICENSE ./
COPY cluster cluster
COPY client client
COPY proto proto
# The SDK-only extras (ai, state, yjs) are omitted. constraints.txt pins all versions, so that two builds of one commit
# contain the same packages.
RUN --mount=type=secret,id=pip,target=/etc/pip.conf \
    --mount=type=secret,id=ca,target=/etc/ssl/certs/ca-certificates.crt \
    python3 -m venv /opt/durable-streams && \
    /opt/durable-streams/bin/pip install --no-cache-dir --disable-pip-version-check \
        --constraint cluster/constraints.txt '.[cluster,http,otel,postgres,s3]' && \
    /opt/durable-streams/bin/pip uninstall --yes --quiet pip && \
    # Keep only the AWS service definitions for S3 and for obtaining credentials.
    find /opt/durable-streams/lib/python3*/site-packages/botocore/data -mindepth 1 -maxdepth 1 -type d \
        ! -name s3 ! -name sts ! -name sso ! -name sso-oidc -exec rm -rf {} +

FROM ${BASE}
ARG VERSION=unknown
ARG REVISION=unknown
LABEL org.opencontainers.image.title="durable-streams" \
      org.opencontainers.image.description="Replicated Durable Streams server: node, gateway and CLI" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"
# The base image has no bytecode for the standard library, so every process would compile it again.
RUN python3 -m compileall -q -x '/(site-packages|test)/' /usr/local/lib/python3.14 && \
    mkdir /data && chown 10001:10001 /data
COPY --from=build /opt/durable-streams /opt/durable-streams
ENV PATH=/opt/durable-streams/bin:/usr/local/bin:/usr/bin:/bin \
    PYTHONDONTWRITEBYTECODE=1
# Numeric, because Kubernetes cannot verify runAsNonRoot for a user name. The process writes only to /data.
USER 10001:10001
WORKDIR /data
VOLUME /data
# Node: http, grpc, peer, ops. Gateway: http, ops.
EXPOSE 4437 4438 4439 4440 4537 4538 4540
STOPSIGNAL SIGTERM
ENTRYPOINT ["durable-streams"]
CMD ["--help"]
