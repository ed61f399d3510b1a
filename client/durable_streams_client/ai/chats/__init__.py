"""The code that all chat backends share. ``client/js/server/chats`` is its JavaScript counterpart.

``backend`` routes a page's request, ``input`` and ``references`` check it, ``store`` locates its chat, and
``answer_writer`` stores the model's response.
"""
