"""Functions with a fixed outcome, to inject a fault or to serve an RPC method."""


def raising(error):
    def fail(*arguments, **keywords):
        raise error

    return fail


def responding(result):
    async def respond(*arguments, **keywords):
        return result

    return respond
