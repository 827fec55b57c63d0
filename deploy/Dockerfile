# One ayder node. Build from the repository root:
#   docker build -f deploy/Dockerfile -t ayder:local .
# The image contains no secrets: a node generates its token or reads a mounted file.
ARG PYTHON_IMAGE=python:3.11-slim-bookworm

FROM ${PYTHON_IMAGE} AS build
WORKDIR /build
RUN python -m venv --without-pip /opt/ayder
COPY constraints/runtime.txt constraints/archive.txt constraints/speed.txt constraints/
# The accelerator needs a compiler, and Python's headers if the base image lacks them.
RUN apt-get update -qq \
    && apt-get install -y -qq --no-install-recommends gcc libc6-dev $(command -v python3-config >/dev/null || echo python3-dev) \
    && pip --python /opt/ayder/bin/python --disable-pip-version-check install --no-cache-dir \
    --only-binary=:all: --require-hashes -r constraints/runtime.txt -r constraints/archive.txt -r constraints/speed.txt
COPY pyproject.toml hatch_build.py README.md CHANGELOG.md ./
COPY changelogs changelogs
COPY ayder ayder
RUN pip --python /opt/ayder/bin/python --disable-pip-version-check install --no-cache-dir \
    --no-index --no-deps --no-build-isolation . \
    && /opt/ayder/bin/python -P -c 'import ayder.http.coalescing._sockets'
COPY release/notices.py ./
RUN /opt/ayder/bin/python -P notices.py >/opt/ayder/THIRD-PARTY-NOTICES.txt

FROM ${PYTHON_IMAGE}
RUN groupadd --system --gid 10001 ayder \
    && useradd --system --uid 10001 --gid ayder --home-dir /data --no-create-home --shell /usr/sbin/nologin ayder \
    && install -d -o ayder -g ayder -m 700 /data
COPY --from=build /opt/ayder /opt/ayder
COPY deploy/healthcheck.py deploy/make-secrets.sh /usr/local/lib/ayder/
# Run with AYDER_HTTP__WORKERS=0 if the node serves plain HTTP and most writes go to rocket topics or have ack.
ENV PATH=/opt/ayder/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    AYDER_HTTP__HOST=0.0.0.0 \
    AYDER_HTTP__PORT=1109 \
    AYDER_HTTP__WORKERS=auto \
    AYDER_STORAGE__DATA_DIR=/data
USER ayder
VOLUME /data
EXPOSE 1109
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s --retries=3 \
    CMD ["python", "/usr/local/lib/ayder/healthcheck.py"]
ENTRYPOINT ["ayder"]
CMD ["serve"]
