"""A web application that submits tasks, for WSGI and for ASGI servers. A path is "/" and a number to double."""

import os

if os.environ.get("PATCH_FIRST"):
    from gevent import monkey

    monkey.patch_all()

import asyncio

from shadowq import Worker

app = Worker()


@app.queue("web").task()
def double(number: int) -> int:
    return 2 * number


if os.environ.get("SUBMIT_ON_IMPORT"):
    double.submit(0)


def wsgi(environ, start_response):
    result = double.submit(int(environ["PATH_INFO"][1:])).result(60)
    start_response("200 OK", [])
    return [b"%d" % result]


async def asgi(scope, receive, send):
    """It submits in three ways. Frameworks run a ``def`` endpoint in a thread."""
    number = int(scope["path"][1:])
    if number % 3 == 0:
        job = await double.asubmit(number)
    elif number % 3 == 1:
        job = double.submit(number)
    else:
        job = await asyncio.to_thread(double.submit, number)
    body = b"%d" % await job.aresult()
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": body})
