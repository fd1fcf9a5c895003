# A development chain. Anyone who reaches its ports controls it, so publish them on loopback only:
#   docker build -t flashblocks .
#   docker run --rm -p 127.0.0.1:8545:8545 -p 127.0.0.1:8550:8550 -p 127.0.0.1:8090:8090 flashblocks
# Further arguments are options of `flashblocks up`. To keep the chain: -v chain:/data flashblocks --data-dir /data
FROM python:3.13-slim

COPY requirements.lock /src/
RUN pip install --no-cache-dir --require-hashes -r /src/requirements.lock
COPY . /src
RUN pip install --no-cache-dir --no-deps --no-build-isolation /src \
    && useradd --create-home --uid 10001 flashblocks \
    && install -d -o flashblocks -g flashblocks /data

USER 10001
WORKDIR /home/flashblocks
# RPC, the two flashblock streams, ingress, live page
EXPOSE 8545 8550 8560 8080 8090
ENTRYPOINT ["flashblocks", "up", "--host", "0.0.0.0", "--insecure-dev-access"]
