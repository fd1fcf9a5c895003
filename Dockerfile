# A development chain; see docs/how-to/test-an-app.md. Arguments of `docker run` are options of `flashblocks up`.
# Clients of a published port may appear as the gateway, which controls the chain, so publish on loopback only.
# docs/kuberay.yaml uses the same image: KubeRay replaces the entry point, and Kubernetes ignores the health check.
FROM python:3.14-slim

COPY requirements.lock /src/
RUN pip install --no-cache-dir --require-hashes -r /src/requirements.lock
COPY . /src
RUN pip install --no-cache-dir --no-deps --no-build-isolation /src \
    && useradd --create-home --uid 10001 flashblocks \
    && install -d -o flashblocks -g flashblocks /data

USER 10001
WORKDIR /home/flashblocks
# Commands then give the advice that fits a container.
ENV FLASHBLOCKS_CONTAINER=1
# RPC, the two flashblock streams, ingress, live page
EXPOSE 8545 8550 8560 8080 8090
HEALTHCHECK --interval=5s --timeout=5s --start-period=2m CMD ["python", "-I", "-m", "flashblocks.cli.health_check"]
ENTRYPOINT ["flashblocks", "up", "--host", "0.0.0.0", "--gateway-dev-access"]
